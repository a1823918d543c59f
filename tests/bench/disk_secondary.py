"""A complete secondary in a process on one core, and a primary that sends it prepared disk writes over CURVE.

`python -m tests.bench.disk_secondary DIRECTORY JOURNAL_BYTES FLUSH` runs the secondary, and prints its ports. For each
line of its input it then prints its CPU time in s.
"""

from __future__ import annotations

import os
import queue
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from checkpointd.daemon import malloc
from checkpointd.native.write_log import FRAME_BYTES
from checkpointd.primary.disk.resync import AHEAD, BATCH
from checkpointd.util.closing import Closing
from checkpointd.util.spawn import module_command
from checkpointd.wire import messages as m
from checkpointd.wire.control_client import ControlLink
from checkpointd.wire.frames import Header, Kind, PartEnd, seal
from checkpointd.wire.keys import KeyStore
from checkpointd.wire.sockets import Endpoint, new_context
from tests.support.rigs.bulk import BlockingLink
from tests.support.rigs.secondary import INFO, KEY, SEED, TAIL, SecondaryRig

TIMEOUT = 60.0  # s; for any reply
HEARTBEAT = 0.02  # s; the end of a measurement is seen this much later at most
SESSION, TERM = 7, 1
TIMER_SLACK = 50e-6  # s by which Linux extends a sleep


class Cost(NamedTuple):
    """What a measured step has taken, in s."""

    elapsed: float
    cpu: float  # including the kernel's share


class Part(NamedTuple):
    """The sealed frames of one part."""

    frames: list[tuple[Header, bytes]]

    @classmethod
    def of(cls, epoch: int, number: int, records: Sequence[bytes], *, final: bool) -> Part:
        """`records`: of WRITES payloads, all of one size."""
        content = [(Kind.WRITES, payload) for payload in payloads(records)] + [(Kind.CONTEXT, TAIL)] * final
        content.append((Kind.PART_END, PartEnd(len(content), final, sum(len(each) for _, each in content)).pack()))
        return cls(
            [
                (seal(Header(kind, SESSION, TERM, epoch, number, sequence), payload, KEY), payload)
                for sequence, (kind, payload) in enumerate(content)
            ]
        )


def payloads(records: Sequence[bytes]) -> list[bytes]:
    """Group records of one size into WRITES payloads, as the write log does."""
    step = FRAME_BYTES // len(records[0]) if records else 1
    return [b"".join(records[at : at + step]) for at in range(0, len(records), step)]


class Session(Closing):
    """Starts the secondary in `directory`, with a sparse volume of `size` bytes, and connects to it."""

    def __init__(self, directory: Path, size: int, area: int, flush: float = 0.0) -> None:
        """`area`: the secondary's --disk-journal in bytes. `flush`: the s that are added to each of its flushes."""
        (directory / "xvda").touch()
        os.truncate(directory / "xvda", size)
        keys = KeyStore(directory / "keys")  # of both sides
        keys.trust("self", keys.own().public)
        self._received: queue.Queue[m.Message | BaseException] = queue.Queue()
        self._last: dict[type, Any] = {}  # the last message of each class
        with ExitStack() as stack:
            command = module_command("tests.bench.disk_secondary", str(directory), str(area), str(flush))
            self._process = stack.enter_context(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
            )
            stack.callback(self._process.kill)
            control_port, bulk_port = map(int, self._read().split())
            endpoint = Endpoint("127.0.0.1", keys.own().public, control_port, bulk_port)
            context, put = new_context(), self._received.put
            stack.callback(context.term)
            self._control = ControlLink(
                context, endpoint, keys.own(), heartbeat_s=HEARTBEAT, deliver=put, on_error=put, on_fatal=put
            )
            stack.callback(self._control.close)
            self._acks: list[m.Ack] = []
            self._bulk = BlockingLink(context, endpoint, keys.own(), on_ack=self._acks.append)
            stack.callback(self._bulk.close)
            self._control.start()
            info = replace(INFO, disks={"xvda": size})
            self._control.hello(m.Hello(SESSION, TERM, info, 10**8, SEED, b"", 1, resume=False, generations=("first",)))
            self._wait(m.HelloAck, lambda _: True)
            self._stack = stack.pop_all()

    def copy(self, parts: Sequence[Part]) -> Cost:
        """Send a first copy in parts of BATCH regions, each after the secondary has sent its checksums."""

        def request(number: int) -> None:
            if number < len(parts):
                self._control.send(m.RegionsRequest(number + 1, 0, number * BATCH, BATCH))

        def is_compared(number: int, reply: m.RegionsReply) -> bool:
            return reply.number > number

        def send() -> None:
            for number in range(AHEAD // BATCH):
                request(number)
            for number, part in enumerate(parts):
                self._wait(m.RegionsReply, partial(is_compared, number))
                self.send(part)
                request(number + AHEAD // BATCH)

        return self._cost(send)

    def replicate(self, epochs: Sequence[Part]) -> Cost:
        """Send epochs, and wait until the last one is on the volume."""

        def send() -> None:
            for epoch in epochs:
                self.send(epoch)
            self._wait(m.HeartbeatAck, lambda ack: ack.synced_epoch == epochs[-1].frames[0][0].epoch)

        return self._cost(send)

    def send(self, part: Part) -> None:
        """Send a part, and wait for its ack."""
        for header, payload in part.frames:
            assert self._bulk.send(header, payload, timeout_s=TIMEOUT)
        assert self._bulk.wait(lambda _: self._acks, TIMEOUT)
        assert self._acks.pop().epoch == header.epoch

    def _wait(self, kind: type, is_wanted: Callable[[Any], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT
        while kind not in self._last or not is_wanted(self._last[kind]):
            message = self._received.get(timeout=deadline - time.monotonic())
            assert not isinstance(message, BaseException | m.Refused | m.ResyncRequest), message
            self._last[type(message)] = message

    def _cost(self, call: Callable[[], None]) -> Cost:
        spent, started = self._cpu_time(), time.monotonic()
        call()
        return Cost(time.monotonic() - started, self._cpu_time() - spent)

    def _cpu_time(self) -> float:
        assert self._process.stdin is not None
        self._process.stdin.write("\n")
        return float(self._read())

    def _read(self) -> str:
        assert self._process.stdout is not None
        return str(self._process.stdout.readline())

    def close(self) -> None:
        self._stack.close()


def _delay_flushes(seconds: float) -> None:
    def flush(fd: int, fdatasync: Callable[[int], None] = os.fdatasync) -> None:
        time.sleep(seconds - TIMER_SLACK)
        fdatasync(fd)

    os.fdatasync = flush  # type: ignore[assignment]


def serve(directory: Path, area: int) -> None:
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})  # before any thread starts
    malloc.retain_freed_memory()  # as the daemon does
    keys, timeout_ns = KeyStore(directory / "keys"), round(TIMEOUT * 1e9)
    secondary = SecondaryRig(directory, new_context(), keys, lambda _: True, disk_journal=area, peer_timeout=timeout_ns)
    os.write(1, b"%d %d\n" % secondary.ports)
    for _ in sys.stdin:
        os.write(1, b"%f\n" % time.process_time())
    secondary.close()


def main() -> None:
    if flush := float(sys.argv[3]):
        _delay_flushes(flush)
    serve(Path(sys.argv[1]), int(sys.argv[2]))


if __name__ == "__main__":
    main()
