"""A transfer in both directions: random data flows through ssh to the guest's disk, and from that disk back."""

from __future__ import annotations

import hashlib
import secrets
import threading
from collections import deque
from concurrent.futures import ThreadPoolExecutor

from checkpointd.util.closing import Closing
from tests.support.lab.paths import LabError
from tests.support.tour.site import LIMIT, Site, log, until

CHUNK = 128 << 10  # bytes
WINDOW = 3  # chunks in flight, so that one is sent while another returns
# Direct I/O bypasses the guest's page cache.
ECHO = f"""
mkdir /transfer; cd /transfer
for name in $(seq -w 9999); do
    dd of=$name bs={CHUNK} count=1 iflag=fullblock oflag=direct status=none
    [ -s $name ] || break
    dd if=$name bs={CHUNK} iflag=direct status=none
done
cat * | md5sum
"""


class Transfer(Closing):
    """Continues in a thread until finish(). Methods raise LabError if data differs, or the connection ends."""

    def __init__(self, site: Site) -> None:
        self._ssh = site.start_in_guest(ECHO)
        self._verified = 0  # chunks
        self._finishing = threading.Event()
        self._pool = ThreadPoolExecutor(1)
        self._done = self._pool.submit(self._run)

    def wait(self, chunks: int) -> None:
        """Wait until so many further chunks have returned."""
        wanted = self._verified + chunks
        until(lambda: self._done.done() or self._verified >= wanted, "the transfer")
        if self._done.done():
            self._done.result()
        log(f"{self._verified} chunks have returned")

    def finish(self) -> int:
        """Let the guest read all chunks from its disk again, and verify them. Return their size in bytes."""
        self._finishing.set()
        self._done.result(LIMIT)
        return self._verified * CHUNK

    def close(self) -> None:
        self._ssh.kill()
        self._pool.shutdown()
        self._ssh.wait()

    def _run(self) -> None:
        """ssh buffers more than the window, so a write never waits for a read."""
        assert self._ssh.stdin
        assert self._ssh.stdout
        digest, sent = hashlib.md5(usedforsecurity=False), deque[str]()
        with self._ssh.stdout as replies:
            with self._ssh.stdin as requests:
                while True:
                    while len(sent) < WINDOW and not self._finishing.is_set():
                        sent.append(secrets.token_hex(CHUNK // 2))
                        digest.update(sent[-1].encode())
                        requests.write(sent[-1])
                        requests.flush()
                    if not sent:
                        break
                    if (reply := replies.read(CHUNK)) != sent.popleft():
                        raise LabError(f"chunk {self._verified} has not returned intact. It ends with {reply[-200:]!r}")
                    self._verified += 1
            if (reply := replies.read()).split()[:1] != [digest.hexdigest()]:
                raise LabError(f"the guest's disk does not have the data of the transfer: {reply!r}")
