"""Non-blocking logging: records go into a bounded queue, and one thread writes them to stderr.

A blocked stderr (a stopped terminal, a full pipe) fills the queue. Further records are dropped, and their number is
logged once stderr accepts data again.
"""

from __future__ import annotations

import logging
import os
import queue
import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from logging.handlers import QueueHandler

QUEUE_LIMIT = 10_000  # records; at 200 bytes a record some 2 MB, minutes of a busy daemon's log
CLOSE_TIMEOUT = 2.0  # s; how long a blocked stderr may delay an exit

# Control characters are escaped, so that text from a peer can neither break a line nor control a terminal.
_CONTROLS = {code: f"\\x{code:02x}" for code in (*range(32), *range(127, 160), 0x2028, 0x2029)}
_CONTROLS[ord("\n")] = "\\n"
_CONTROLS[ord("\t")] = "\\t"
_LABEL = re.compile(r"^(\S+) \([0-9a-f-]{36}\)")  # a guest's name and UUID


def _utc(record: logging.LogRecord) -> str:
    seconds = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
    return f"{seconds}.{int(record.msecs):03d}Z"


class TextFormatter(logging.Formatter):
    """Formats records as ``2026-01-31T12:00:00.000Z WARNING checkpointd.primary: text``, followed by any traceback.
    The `brief` form, for a terminal, omits the date, the module, the level INFO and the guest's UUID.
    """

    def __init__(self, *, brief: bool = False) -> None:
        super().__init__()
        self._brief = brief

    def format(self, record: logging.LogRecord) -> str:
        text = record.getMessage().translate(_CONTROLS)
        if self._brief:
            level = "" if record.levelno == logging.INFO else f"{record.levelname} "
            line = f"{time.strftime('%H:%M:%SZ', time.gmtime(record.created))} {level}" + _LABEL.sub(r"\1", text)
        else:
            line = f"{_utc(record)} {record.levelname:<7} {record.name}: {text}"
        if record.exc_info:
            line += "\n" + self.formatException(record.exc_info)
        return line


class LogWriter(QueueHandler):
    """Queues log records, and writes them to `descriptor` from a dedicated thread.

    The thread uses os.write, which holds none of Python's locks: a process can exit while a write is stuck.
    """

    def __init__(self, descriptor: int = 2, limit: int = QUEUE_LIMIT) -> None:
        self._queue: queue.Queue[logging.LogRecord | None] = queue.Queue(limit)
        super().__init__(self._queue)
        self._lines = TextFormatter(brief=os.isatty(descriptor))
        self._descriptor = descriptor
        self._closing = threading.Event()
        self.lost = 0  # records, since the start
        self._thread = threading.Thread(target=self._write_all, name="log", daemon=True)
        self._thread.start()

    def prepare(self, record: logging.LogRecord) -> logging.LogRecord:
        """Turn the record into text in the caller's thread, because the objects it refers to may change later."""
        record.msg = self._lines.format(record)
        record.args = record.exc_info = record.exc_text = record.stack_info = None
        return record

    def enqueue(self, record: logging.LogRecord) -> None:
        try:
            self._queue.put_nowait(record)
        except queue.Full:
            self.lost += 1  # under the handler's lock

    def _write_all(self) -> None:
        reported = 0
        while (record := self._queue.get()) is not None:
            try:
                self._write(record.msg)
                if (lost := self.lost) > reported:
                    self._write(f"checkpointd: {lost - reported} log records lost: stderr was blocked")
                    reported = lost
            except OSError:
                self.lost += 1  # stderr is unusable, so the loss cannot be reported
            if self._closing.is_set() and self._queue.empty():
                return

    def _write(self, line: str) -> None:
        data = (line + "\n").encode(errors="backslashreplace")
        while data:
            data = data[os.write(self._descriptor, data) :]

    def close(self) -> None:
        """Flush the queue within CLOSE_TIMEOUT seconds, and stop the thread. Idempotent."""
        if not self._closing.is_set():
            self._closing.set()
            with suppress(queue.Full):  # with a full queue, the thread needs no wake-up
                self._queue.put_nowait(None)
            self._thread.join(CLOSE_TIMEOUT)
        super().close()


def set_level(level: str) -> None:
    """Set the minimum level of all of checkpointd's loggers. `level` is a value of --log-level, such as `info`."""
    logging.getLogger("checkpointd").setLevel(level.upper())


@contextmanager
def started(level: str, descriptor: int = 2) -> Iterator[LogWriter]:
    """Write all logs to `descriptor` for the duration of the context. `level`: --log-level."""
    writer = LogWriter(descriptor)
    logger = logging.getLogger("checkpointd")
    before = logger.level, logger.propagate
    logger.addHandler(writer)
    set_level(level)
    logger.propagate = False
    try:
        yield writer
    finally:
        logger.removeHandler(writer)
        logger.level, logger.propagate = before
        writer.close()
