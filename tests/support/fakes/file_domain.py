"""A Xen domain made of files, for tests of the watcher: what is done to it is seen from every process.

    python file_domain.py DIR [arguments of the watcher]   be a watcher whose domain is in DIR
    python file_domain.py engine DIR RUN_DIR LIMIT         be an engine: start a watcher, suspend the domain, and wait

An engine prints the watcher's pid once the domain is suspended, and takes orders line by line: "contact HOST PORT KEY
PUBLIC SECRET SESSION", "bye", and "bye retire" or "bye REASON" (of an end) with that last word; then it lives on.
"output INTERFACE" leads what the guest sends there through the engine; "hold", "close", "release EPOCH" and "open" are
what an engine does with it.
"""

from __future__ import annotations

import ctypes
import platform
import signal
import sys
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from checkpointd.hypervisor.base import EndReason, PeerEndpoint
from checkpointd.hypervisor.xen.recovery import engine_state as states
from checkpointd.hypervisor.xen.recovery import supervisor
from checkpointd.hypervisor.xen.recovery.cleanup import DomainState
from checkpointd.hypervisor.xen.recovery.supervisor_handle import SupervisorHandle
from checkpointd.native.library import lib
from checkpointd.net import state
from checkpointd.net.buffer import NetworkOutput
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import identify, start_time
from checkpointd.wire.keys import KeyPair
from checkpointd.wire.messages import End, Invalidate
from checkpointd.wire.sockets import Endpoint

DOMID = 4
UUID = "12345678-1234-4234-8234-123456789abc"
SERVER = 3  # id of the ioreq server
OUTPUT_LIMIT = 1 << 20  # bytes that the engine holds at most
EXIT = {"x86_64": 60, "aarch64": 93}  # number of the system call that ends one thread


@dataclass
class FileDomain:
    """Facts are files: suspended, asked (to suspend), paused, log, ioreq-N, ended (with its reason), gone, saver
    (somebody else saves it), others (somebody else has asked it to suspend).
    """

    place: Path

    def has(self, name: str) -> bool:
        return (self.place / name).exists()

    def set(self, name: str, text: str = "") -> None:
        """Whole: the watcher's process looks all the time."""
        new = self.place / f".{name}"
        new.write_text(text, encoding="ascii")
        new.replace(self.place / name)

    def drop(self, name: str) -> bool:
        if self.has("fail-" + name):
            raise HypervisorError(f"{name} cannot be dropped")
        there = self.has(name)
        (self.place / name).unlink(missing_ok=True)
        return there

    def query(self, domid: int) -> DomainState | None:
        assert domid == DOMID
        if self.has("gone"):
            return None
        ended = None
        if self.has("ended"):
            ended = EndReason((self.place / "ended").read_text(encoding="ascii"))
        return DomainState(UUID, self.has("suspended"), ended)

    def destroy_ioreq_server(self, domid: int, server: int) -> bool:
        return self.drop(f"ioreq-{server}")

    def withdraw_suspend(self, domid: int) -> bool:
        return self.drop("asked")

    def resume(self, domid: int) -> None:
        assert self.has("suspended"), "resumed a domain that was not suspended"
        self.drop("suspended")

    def notify_xenstored(self, domid: int) -> None:
        self.set("store-told")

    def stop_log(self, domid: int) -> bool:
        return self.drop("log")

    def pause(self, domid: int) -> None:
        if self.has("fail-paused"):
            raise HypervisorError("it cannot be paused")
        self.set("paused")

    def foreign_saver(self, domid: int) -> str:
        return "xl save" if self.has("saver") else ""

    def foreign_suspend_requested(self, domid: int) -> bool:
        return self.has("others")


def say(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def engine(place: Path, run_dir: Path, limit: float) -> None:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # under nohup it is ignored, by all whom it starts
    ops = FileDomain(place)
    with states.DomainLock(run_dir, DOMID) as lock:
        handle = SupervisorHandle(
            DOMID, UUID, run_dir, lock, limit=limit, command=(sys.executable, __file__, str(place))
        )
        pid = handle.start()
        states.store(run_dir, states.EngineState(UUID, DOMID, identify(), SERVER, pid, start_time(pid)))
        for name in (f"ioreq-{SERVER}", "log", "suspended"):
            ops.set(name)
        say(str(pid))
        output: Any = None  # a NetworkOutput
        for line in sys.stdin:
            match line.split():
                case ["contact", host, port, key, public, secret, session]:
                    endpoint = Endpoint(host, key.encode(), int(port))
                    pair = KeyPair(public.encode(), secret.encode())
                    handle.set_peer(PeerEndpoint(int(session), 1, endpoint, pair))
                    say("told")
                case ["output", name]:
                    path = state.path_of(run_dir, DOMID)
                    output = NetworkOutput([name], path, OUTPUT_LIMIT, uuid=UUID, domid=DOMID, name="shop")
                    say("led")
                case ["hold"]:
                    output.plug()
                    say("held")
                case ["close"]:  # the epoch, as a pause does
                    say(str(int(lib.ck_packet_ring_close_epoch(output._require_open().state))))
                case ["release", epoch]:
                    output.release(int(epoch))
                    say("released")
                case ["open"]:
                    output.unplug()
                    output.close()
                    say("open")
                case ["bye"]:
                    states.remove(run_dir, DOMID)
                    handle.bye()
                    return
                case ["rest"]:  # and start no other watcher
                    handle.rest()
                    say("resting")
                case ["fail"]:  # and detach, which may take long
                    handle.report_failure()
                case ["linger"]:  # dead, as one whose mappings the kernel takes its time to take back
                    handle.rest()
                    threading.Thread(target=signal.pause).start()
                    ctypes.CDLL(None).syscall(EXIT[platform.machine()], 0)  # of this thread alone
                case ["end"]:
                    states.remove(run_dir, DOMID)
                    return
                case ["bye", word]:
                    states.remove(run_dir, DOMID)
                    handle.hand_over(Invalidate("stopped") if word == "retire" else End(EndReason(word)))
                    handle.bye()
                    if output is not None:
                        output.close()
                    lock.close()
                    say("bye")


def main(arguments: Sequence[str]) -> int:
    if arguments[0] == "engine":
        engine(Path(arguments[1]), Path(arguments[2]), float(arguments[3]))
        return 0
    return supervisor.main(arguments[1:], ops=FileDomain(Path(arguments[0])))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
