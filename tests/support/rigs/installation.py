"""One protected kv guest with clients. Each process can be stopped at a failpoint and killed."""

from __future__ import annotations

import re
import signal
from contextlib import closing
from pathlib import Path
from typing import Any, Self

from checkpointd.devices.block.journal_superblock import DiskState, UndoState, journal_of, read_superblock
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import DomainInfo
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.hypervisor.embedded.volume import NAME as DISK
from checkpointd.secondary.disk import DirectFile, DiskStore, UndoFile
from checkpointd.util.errors import CheckpointdError, HostLostError, OwnershipError
from checkpointd.util.proc import with_environment
from deploy.demos.kv import UdpTransport
from deploy.demos.proof import ProofResult, pair_logs, prove_guest, prove_image
from deploy.demos.replay import disk_step, replay
from deploy.demos.rig import Daemon
from tests.support.harness.clock import NEVER
from tests.support.harness.processes import (
    TIMEOUT,
    WaitTimeoutError,
    becomes_true,
    command_line,
    send_signal,
    until,
    wait_exited,
)
from tests.support.oracles.kv_history import read_input_logs, surviving_history, unexplained_replies
from tests.support.rigs.daemon_clocks import ClockedRig, clock_of
from tests.support.rigs.kv_clients import Clients, Overwriter

DOMID = 4
GUEST = ("--memory", "4MiB", "--disk", "4MiB")
INTERVAL = "20ms"  # many epochs per second, so that the n-th hit of a failpoint comes soon
CLIENTS = 3
QUIET = 0.6  # s in which no client may get a reply; a failover takes less on an idle machine
GRACE = 60.0  # s for killed or orphaned processes to exit
FAILOVER_STATES = ("claiming", "promoting", "active")  # the secondary's states during and after a failover


class Installation:
    """A guest, its clients, and the daemons that the test starts. close() stops them all."""

    def __init__(
        self,
        directory: Path,
        *,
        seed: int,
        engine_restart_timeout: str = NEVER,
        diverging: float = 0.0,
        overwrites: bool = False,
        interval: str | None = INTERVAL,
    ) -> None:
        """`diverging`: see KvLoad. `interval`: of each primary; None: output starts the checkpoints."""
        self._schedule = ("--interval", interval) if interval else ()
        self.rig = ClockedRig(directory)
        self._engine_restart = engine_restart_timeout
        self._keep = directory / "keep"
        self.rig.environment["CHECKPOINTD_KEEP_IMAGES"] = str(self._keep)
        self._address = f"127.0.0.1:{self.rig.udp_port()}"
        overwriter = Overwriter(self._address) if overwrites else None
        self.clients = Clients(self._address, CLIENTS, seed, disk=True, diverging=diverging, overwriter=overwriter)
        self.guest: Daemon | None = None
        self.secondary: Daemon | None = None
        self.primary: Daemon | None = None
        self.info: DomainInfo | None = None

    # ------------------------------------------------------------ processes

    def start_guest(self, *arguments: str, faults: str = "") -> Daemon:
        self.guest = self.rig.guest(DOMID, *GUEST, "--listen", self._address, *arguments, faults=faults)
        self.rig.guest_is_up(self.guest)
        self.info = self.hypervisor("primary").find(domid=DOMID)
        return self.guest

    def boot(self, namespace: str) -> None:
        """Shut the guest down if it runs, and boot it from the disk in `namespace`. Override the start gate if it
        refuses.
        """
        assert self.info is not None
        for _, info in self.hosts():
            toolstack.unpause(info)
            with closing(UdpTransport(self._address)) as transport:
                transport.send(b"operator 1 poweroff")
            until(lambda: not self.hosts(), "the guest's shutdown")
            wait_exited(info.host)  # the process keeps the domain ID locked until it exits
        argv = *GUEST, "--listen", self._address, "--namespace", namespace, "--uuid", self.info.uuid
        if not wait_booted(self.rig.guest(DOMID, *argv)):
            override = "failover" if self.records(namespace).load(self.info.uuid).replicas else "standalone"
            self.rig.run(override, self.info.uuid, "--force", "--namespace", namespace)
            self.rig.guest_is_up(self.rig.guest(DOMID, *argv))

    def start_secondary(self, *arguments: str, faults: str = "") -> Daemon:
        self.secondary = self.rig.secondary(
            "--engine-restart-timeout", self._engine_restart, *arguments, faults=faults
        ).ready()
        return self.secondary

    def start_primary(self, *arguments: str, domid: int = DOMID, faults: str = "") -> Daemon:
        self.primary = self.rig.primary(domid, *self._schedule, *arguments, faults=faults)
        return self.primary

    def process_of(self, name: str) -> Daemon:
        """Return the current process with this role: host, primary or secondary."""
        daemon = {"host": self.guest, "primary": self.primary, "secondary": self.secondary}[name]
        assert daemon is not None, f"no {name} was started"
        return daemon

    def new_host_pid(self) -> int:
        """Return the PID of the process that hosts the promoted guest or is prepared to; 0 if there is none."""
        for pid in with_environment(f"CHECKPOINTD_RUN_DIR={self.rig.run_dir}"):
            argv = command_line(pid)
            if "checkpointd.hypervisor.embedded.incoming" in argv or "--namespace secondary" in argv:
                return pid
        return 0

    def outlast_timeout(self) -> None:
        """Advance a running secondary's clock beyond the heartbeat timeout. No primary may be connected."""
        if not (secondary := self.process_of("secondary")).ended(0):
            clock_of(secondary).advance()

    # ------------------------------------------------------------ inspection

    def hypervisor(self, namespace: str) -> EmbeddedHypervisor:
        return EmbeddedHypervisor(namespace, self.rig.run_dir)

    def records(self, namespace: str) -> OwnershipStore:
        return self.hypervisor(namespace).records(self.rig.state_dir)

    def hosts(self) -> list[tuple[str, DomainInfo]]:
        """Return the running guests of both namespaces."""
        return [
            (namespace, info) for namespace in ("primary", "secondary") for info in self.hypervisor(namespace).domains()
        ]

    def guest_view(self, namespace: str = "primary") -> toolstack.EmbeddedGuestState:
        return toolstack.query(self.hypervisor(namespace).domains()[0])

    def secondary_status(self) -> dict[str, Any]:
        """Return the domain's entry in the secondary's status, or {} if there is none."""
        domains = self.rig.status("secondary").get("domains", [])
        return dict(domains[0]) if domains else {}

    def image(self, epoch: int) -> Path:
        assert self.info is not None
        return self._keep / f"{self.info.uuid}.{epoch}.xen"

    def volume(self, namespace: str) -> Path:
        """Return the guest's disk file in this namespace."""
        assert self.info is not None
        return self.hypervisor(namespace).namespace / f"{self.info.uuid}.disk"

    def logs(self) -> list[Path]:
        """Return the existing input logs, which make up the guest's history."""
        return [path for path in pair_logs(self.rig.run_dir, DOMID) if path.exists()]

    # ------------------------------------------------------------ checks; each returns its violations

    def prove_replica(self, epoch: int, *, disk: bool = False) -> list[str]:
        """Check that the kept image equals the guest's memory at that epoch, bit for bit. `disk`: also check the
        secondary's disk, on which no guest may have run since.
        """
        volume = self.volume("secondary") if disk else None
        return _violations("replica", prove_image(self.image(epoch), self.logs()[:1], volume))

    def prove_secondary_disk(self) -> list[str]:
        """Check that, after a kill or power cut, the secondary's disk equals one epoch or is marked inconsistent."""
        assert self.info is not None
        journal, volume = journal_of(self.records("secondary").host_dir, self.info.uuid), self.volume("secondary")
        mark = read_superblock(journal)
        if mark is None or not (mark.state is DiskState.CONSISTENT or mark.undo is UndoState.ACTIVE):
            return []
        with (
            closing(DirectFile(journal)) as first,
            closing(DirectFile(volume)) as second,
            closing(UndoFile(journal, 0)) as undo_file,
        ):
            store = DiskStore(first, {DISK: second}, undo_file, untouched=True)  # replays the journal
            if store.state is DiskState.INCONSISTENT and not store.roll_back():
                return [f"the secondary's disk cannot be rolled back: {store.undo_lost}"]
        step = disk_step(self.logs()[:1], volume)
        with replay(self.logs()[:1], step) as memory:
            violations = memory.diff_disk(volume)
        return [f"the secondary's disk is at step {step}, but blocks {violations} differ"] if violations else []

    def prove_guest(self, namespace: str) -> list[str]:
        """Check that the guest's memory and disk equal a replay of its inputs. Leaves the guest paused."""
        return _violations("guest", prove_guest(self.rig.run_dir, DOMID, namespace=namespace))

    def prove_replies(self) -> list[str]:
        return unexplained_replies(self.clients.seen, surviving_history(read_input_logs(self.logs())))

    def close(self) -> list[str]:
        """Stop everything. Return the command lines of the processes that were still running after GRACE."""
        self.clients.close()
        self.rig.kill_daemons()
        mark = f"CHECKPOINTD_RUN_DIR={self.rig.run_dir}"
        becomes_true(lambda: not with_environment(mark), GRACE)
        strays = {pid: command_line(pid) for pid in with_environment(mark)}
        for pid in strays:
            send_signal(pid)
        return list(strays.values())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def wait_booted(guest: Daemon) -> bool:
    """Wait until a guest runs, or the start gate has refused it."""
    assert guest.has_booted() or guest.code == OwnershipError.exit_code, guest.tail()
    return guest.code is None


def wait_failover(installation: Installation) -> dict[str, Any] | None:
    """Expire the heartbeat timeout, and return the status after the failover; None: there is no replica to promote."""
    secondary = installation.process_of("secondary")

    def settled() -> bool:
        status = installation.secondary_status()
        return status.get("state") == "active" or (
            status.get("state") == "syncing" and (status["reason"] or {}).get("code") == "sync-interrupted"
        )

    try:
        clock_of(secondary).expire(settled, "the secondary's decision")
    except WaitTimeoutError as error:
        raise WaitTimeoutError(f"{error}: {installation.secondary_status()}\n{secondary.tail()}") from None
    status = installation.secondary_status()
    return status if status["state"] == "active" else None


def _violations(what: str, verdict: ProofResult) -> list[str]:
    return [] if verdict.equal else [f"{what} at step {verdict.step}: {verdict.difference}"]


def check_exit(daemon: Daemon, *errors: type[CheckpointdError]) -> list[str]:
    """Wait until the daemon exits by itself. Return a violation unless one of `errors` is the cause."""
    code, log = daemon.wait(TIMEOUT), daemon.log.read_text()
    host_lost = HostLostError in errors and re.search("guest's host is (lost|gone)", log)
    expected = host_lost if code == 1 else code in (error.exit_code for error in errors)  # 1 has many causes
    return [] if expected else [f"{daemon.name} exited with {code}, not with {errors}\n{daemon.tail()}"]


def resume(pid: int) -> None:
    """Continue a stopped process."""
    send_signal(pid, signal.SIGCONT)
