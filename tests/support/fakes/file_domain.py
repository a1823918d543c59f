"""A Xen domain made of files, so that every process of a supervisor test sees its state.

    PROGRAM DIR [supervisor arguments]    run a supervisor for the domain in DIR
    PROGRAM engine DIR RUN_DIR TIMEOUT    run an engine: start a supervisor, suspend the domain, and wait

The engine prints the supervisor's pid once the domain is suspended, and then reads one command per line; see engine().
If DIR has a socket KERNEL, the guest has disks, on the fake NBD devices of nbd.py.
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

from checkpointd.devices.block import nbd_device
from checkpointd.devices.net import state
from checkpointd.devices.net.buffer import NetworkOutput
from checkpointd.hypervisor.base import EndReason, PeerEndpoint
from checkpointd.hypervisor.xen.recovery import engine_state, machine, supervisor
from checkpointd.hypervisor.xen.recovery.cleanup import DomainState
from checkpointd.hypervisor.xen.recovery.supervisor_handle import SupervisorHandle
from checkpointd.native.library import lib
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import identify, start_time
from checkpointd.util.spawn import module_command
from checkpointd.wire.keys import KeyPair
from checkpointd.wire.messages import End, Invalidate
from checkpointd.wire.sockets import Endpoint
from tests.support.fakes.nbd import RemoteDevices

DOMID = 4
UUID = "12345678-1234-4234-8234-123456789abc"
SERVER = 3  # id of the ioreq server
OUTPUT_LIMIT = 1 << 20  # bytes that the engine buffers at most
EXIT = {"x86_64": 60, "aarch64": 93}  # number of the system call that ends one thread
KERNEL = "kernel"
DEAD_TIMEOUT = "dead-timeout"  # a file in DIR; its content overrides nbd_device.DEAD_TIMEOUT
PROGRAM = module_command("tests.support.fakes.file_domain")


@dataclass
class FileDomain:
    """Implements DomainOps. Each flag is a file: suspended, requested (a suspend), paused, log, ioreq-N, ended
    (contains the reason), gone, saver (another tool saves the domain), foreign-request (another tool has requested a
    suspend), vifs (contains their names). A file fail-FLAG makes changes of FLAG fail.
    """

    directory: Path

    def has(self, name: str) -> bool:
        return (self.directory / name).exists()

    def set(self, name: str, text: str = "") -> None:
        """Set a flag atomically, because the supervisor polls it."""
        new = self.directory / f".{name}"
        new.write_text(text, encoding="ascii")
        new.replace(self.directory / name)

    def drop(self, name: str) -> bool:
        if self.has("fail-" + name):
            raise HypervisorError(f"{name} cannot be dropped")
        existed = self.has(name)
        (self.directory / name).unlink(missing_ok=True)
        return existed

    def query(self, domid: int) -> DomainState | None:
        assert domid == DOMID
        if self.has("gone"):
            return None
        ended = None
        if self.has("ended"):
            ended = EndReason((self.directory / "ended").read_text(encoding="ascii"))
        return DomainState(UUID, self.has("suspended"), ended, has_device_model=self.has("device-model"))

    def destroy_ioreq_server(self, domid: int, server: int) -> bool:
        return self.drop(f"ioreq-{server}")

    def withdraw_suspend(self, domid: int) -> bool:
        return self.drop("requested")

    def resume(self, domid: int) -> None:
        assert self.has("suspended"), "resumed a domain that was not suspended"
        self.drop("suspended")

    def notify_xenstored(self, domid: int) -> None:
        self.set("xenstored-notified")

    def stop_log(self, domid: int) -> bool:
        return self.drop("log")

    def pause(self, domid: int) -> None:
        if self.has("fail-paused"):
            raise HypervisorError("it cannot be paused")
        self.set("paused")

    def has_lost_device_model(self, domid: int) -> bool:
        return False

    def interfaces(self, domid: int) -> list[str]:
        return (self.directory / "vifs").read_text(encoding="ascii").split() if self.has("vifs") else []

    def foreign_saver(self, domid: int) -> str | None:
        return "xl save" if self.has("saver") else None

    def foreign_suspend_requested(self, domid: int) -> bool:
        return self.has("foreign-request")


def reply(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def engine(directory: Path, run_dir: Path, timeout: float) -> None:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # nohup makes all its descendants ignore it
    ops = FileDomain(directory)
    with engine_state.DomainLock(run_dir, DOMID) as lock:
        command = (*PROGRAM, str(directory))
        handle = SupervisorHandle(DOMID, UUID, run_dir, lock, disks=ops.has(KERNEL), timeout=timeout, command=command)
        pid = handle.start()
        engine_state.store(
            run_dir, engine_state.SavedEngineState(UUID, DOMID, identify(), SERVER, pid, start_time(pid))
        )
        for name in (f"ioreq-{SERVER}", "log", "suspended"):
            ops.set(name)
        reply(str(pid))
        output: Any = None  # a NetworkOutput
        for line in sys.stdin:
            match line.split():
                case ["peer", host, port, key, public, secret, session, arbiter]:
                    endpoint = Endpoint(host, key.encode(), int(port))
                    pair = KeyPair(public.encode(), secret.encode())
                    handle.set_peer(PeerEndpoint(int(session), 1, ArbiterKind(arbiter), endpoint, pair))
                    reply("ok")
                case ["output", name]:  # redirect what the guest sends on this interface through the engine
                    path = state.path_of(run_dir, DOMID)
                    output = NetworkOutput({name: 0}, path, OUTPUT_LIMIT, uuid=UUID, domid=DOMID, name="shop")
                    reply("redirected")
                case ["plug"]:
                    output.plug()
                    reply("plugged")
                case ["close"]:  # the epoch, as a checkpoint does
                    reply(str(int(lib.ck_packet_ring_close_epoch(output._require_open().state))))
                case ["release", epoch]:
                    output.release(int(epoch))
                    reply("released")
                case ["unplug"]:
                    output.unplug()
                    output.close()
                    reply("unplugged")
                case ["detach"]:
                    engine_state.remove(run_dir, DOMID)
                    handle.detach()
                    return
                case ["detach", final]:  # with a final message, "invalidate" or an EndReason; the process keeps running
                    engine_state.remove(run_dir, DOMID)
                    handle.hand_over(Invalidate("stopped") if final == "invalidate" else End(EndReason(final)))
                    handle.detach()
                    if output is not None:
                        output.close()
                    lock.close()
                    reply("detached")
                case ["stop-heartbeats"]:  # and do not restart the supervisor
                    handle.stop_heartbeats()
                    reply("ok")
                case ["fail"]:  # an internal error, followed by a slow detach
                    handle.report_failure()
                case ["linger"]:  # die like a process whose mappings the kernel is slow to remove
                    handle.stop_heartbeats()
                    threading.Thread(target=signal.pause).start()
                    ctypes.CDLL(None).syscall(EXIT[platform.machine()], 0)  # only this thread
                case ["exit"]:
                    engine_state.remove(run_dir, DOMID)
                    return


def main(arguments: Sequence[str]) -> int:
    if arguments[0] == "engine":
        engine(Path(arguments[1]), Path(arguments[2]), float(arguments[3]))
        return 0
    domain = FileDomain(Path(arguments[0]))
    if domain.has(DEAD_TIMEOUT):
        vars(nbd_device)["DEAD_TIMEOUT"] = int((domain.directory / DEAD_TIMEOUT).read_text(encoding="ascii"))
    vars(machine)["FINAL_MESSAGE_INTERVAL"] = machine.NOTIFY_INTERVAL  # tests wait for several repetitions
    return supervisor.main(
        arguments[1:], domain, RemoteDevices(domain.directory / KERNEL) if domain.has(KERNEL) else None
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
