"""One protected kv guest with clients, of which single processes can be stopped at a point and killed."""

from __future__ import annotations

import signal
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Self

from checkpointd.block.superblock import DiskState, UndoState, journal_of, read_superblock
from checkpointd.demo.proof import Verdict, input_logs, prove_guest, prove_image
from checkpointd.demo.rig import Daemon, Rig
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.hypervisor.embedded.kv import UdpTransport
from checkpointd.hypervisor.embedded.replay import moment, replay
from checkpointd.hypervisor.embedded.volume import NAME as DISK
from checkpointd.secondary.disk import DirectFile, DiskStore, UndoFile
from checkpointd.util.errors import OwnershipError
from tests.support.oracles.kv_history import Clients, read_input_logs, surviving_history, unexplained_replies
from tests.support.processes import (
    TIMEOUT,
    WaitTimeoutError,
    command_line,
    send_signal,
    state_of,
    until,
    with_environment,
)

if TYPE_CHECKING:
    from pathlib import Path

    from checkpointd.ha.store import OwnershipStore
    from checkpointd.hypervisor.base import DomainInfo

DOMID = 4
GUEST = ("--memory", "4MiB", "--disk", "4MiB")
INTERVAL = "20ms"  # many epochs a second, so that the n-th passage of a point comes soon
PEER_TIMEOUT = 1.0  # s; twenty heartbeats are missed, on a machine that others use too, before a standby acts
NEVER = "1h"  # an engine restart that is not to be given up within a test
CLIENTS = 3
GRACE = 10.0  # s; for processes that were killed, or whose creator was, to be gone
FAILOVER_STATES = ("fencing", "promoting", "active")  # states of a secondary that takes over


@dataclass(frozen=True, slots=True)
class FailoverEpochs:
    """An activation, as the secondary's status tells it."""

    epoch: int  # the committed one that it activated
    acked: int | None  # the last that it had acknowledged in that session


class Installation:
    """A guest and its clients; secondary and primary as they are started. close() ends all of it."""

    def __init__(self, directory: Path, *, seed: int, engine_restart_timeout: str = NEVER) -> None:
        self.rig = Rig(directory)
        self._engine_restart = engine_restart_timeout
        self._keep = directory / "keep"
        self.rig.environment["CHECKPOINTD_KEEP_IMAGES"] = str(self._keep)
        self._address = f"127.0.0.1:{self.rig.udp_port()}"
        self.clients = Clients(self._address, CLIENTS, seed, disk=True)
        self.guest: Daemon | None = None
        self.secondary: Daemon | None = None
        self.primary: Daemon | None = None
        self.info: DomainInfo | None = None

    # ------------------------------------------------------------ processes

    def start_guest(self, faults: str = "") -> Daemon:
        self.guest = self.rig.guest(DOMID, *GUEST, "--listen", self._address, faults=faults)
        self.rig.guest_is_up(self.guest)
        self.info = self.hypervisor("primary").find(domid=DOMID)
        return self.guest

    def boot(self, namespace: str) -> None:
        """Shut the guest down cleanly, if it runs, and have it boot on this side from the disk that is here. Where
        the start gate refuses that, an operator forces it.
        """
        assert self.info is not None
        for _, info in self.hosts():
            toolstack.unpause(info)
            with closing(UdpTransport(self._address)) as transport:
                transport.send(b"operator 1 poweroff")
            until(lambda: not self.hosts(), "the guest's end")
        words = *GUEST, "--listen", self._address, "--namespace", namespace, "--uuid", self.info.uuid
        if not wait_booted(self.rig.guest(DOMID, *words)):
            command_line = "failover" if self.records(namespace).load(self.info.uuid).replicas else "standalone"
            forced = self.rig.start(command_line, command_line, self.info.uuid, "--force", "--namespace", namespace)
            assert forced.wait() == 0, forced.tail()
            self.rig.guest_is_up(self.rig.guest(DOMID, *words))

    def start_secondary(self, *arguments: str, faults: str = "") -> Daemon:
        self.secondary = self.rig.secondary(
            *("--peer-timeout", f"{PEER_TIMEOUT * 1000:.0f}ms", "--engine-restart-timeout", self._engine_restart),
            *arguments,
            faults=faults,
        ).ready()
        return self.secondary

    def start_primary(self, *arguments: str, domid: int = DOMID, faults: str = "") -> Daemon:
        self.primary = self.rig.primary(domid, "--interval", INTERVAL, *arguments, faults=faults)
        return self.primary

    def named(self, name: str) -> Daemon:
        """The process that plays this part now: host, primary or secondary."""
        daemon = {"host": self.guest, "primary": self.primary, "secondary": self.secondary}[name]
        assert daemon is not None, f"no {name} was started"
        return daemon

    def waiting_host(self) -> int:
        """The process that is to become, or became, the host of the activated guest; 0 if there is none."""
        for pid in with_environment(f"CHECKPOINTD_RUN_DIR={self.rig.run_dir}"):
            words = command_line(pid)
            if "checkpointd.hypervisor.embedded.incoming" in words or "--namespace secondary" in words:
                return pid
        return 0

    def waiting_host_stopped(self) -> int:
        """Wait until that process has stopped itself; it is no child of ours, so only looking tells."""
        until(lambda: state_of(self.waiting_host()) == "T", "a stop of the guest's new host")
        return self.waiting_host()

    # ------------------------------------------------------------ what can be seen

    def hypervisor(self, namespace: str) -> EmbeddedHypervisor:
        return EmbeddedHypervisor(namespace, self.rig.run_dir)

    def records(self, namespace: str) -> OwnershipStore:
        return self.hypervisor(namespace).records(self.rig.directory / "state")

    def hosts(self) -> list[tuple[str, DomainInfo]]:
        """All living hosts of both sides."""
        return [
            (namespace, info) for namespace in ("primary", "secondary") for info in self.hypervisor(namespace).domains()
        ]

    def look(self, namespace: str = "primary") -> toolstack.GuestView:
        return toolstack.look(self.hypervisor(namespace).domains()[0])

    def standby(self) -> dict[str, Any]:
        """The domain in the secondary's status; {} if it knows none."""
        domains = self.rig.status("secondary").get("domains", [])
        return dict(domains[0]) if domains else {}

    def image(self, epoch: int) -> Path:
        assert self.info is not None
        return self._keep / f"{self.info.uuid}.{epoch}.xen"

    def volume(self, namespace: str) -> Path:
        """The file with the guest's disk on this side."""
        assert self.info is not None
        return self.hypervisor(namespace).namespace / f"{self.info.uuid}.disk"

    def logs(self) -> list[Path]:
        """The input logs that the guest's history consists of, as far as they exist."""
        return [path for path in input_logs(self.rig.run_dir, DOMID) if path.exists()]

    # ------------------------------------------------------------ proofs, empty if all is well

    def prove_replica(self, epoch: int, *, disk: bool = False) -> list[str]:
        """The kept image of that epoch is the guest, bit for bit, as it stood when the epoch was taken. `disk`: so is
        the standby's disk, because no guest has run from it since.
        """
        volume = self.volume("secondary") if disk else None
        return _wrong("replica", prove_image(self.image(epoch), self.logs()[:1], volume))

    def prove_standbys_disk(self) -> list[str]:
        """Check that the guest's disk on the standby's side is one whole epoch, unless its mark says that it is none.
        The secondary was killed, or has lost power.
        """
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
            store = DiskStore(first, {DISK: second}, undo_file, untouched=True)  # finishes what was under way
            if store.state is DiskState.INCONSISTENT and not store.roll_back():
                return [f"the standby's disk cannot be rolled back: {store.undo_lost}"]
        step = moment(self.logs()[:1], volume)
        with replay(self.logs()[:1], step) as memory:
            wrong = memory.diff_disk(volume)
        return [f"the standby's disk, of step {step}: blocks {wrong} are not of that step"] if wrong else []

    def prove_guest(self, namespace: str) -> list[str]:
        """Check that the guest's memory and disk are what its inputs make them. Leaves the guest paused."""
        return _wrong("guest", prove_guest(self.rig.run_dir, DOMID, namespace=namespace))

    def prove_answers(self) -> list[str]:
        return unexplained_replies(self.clients.seen, surviving_history(read_input_logs(self.logs())))

    def close(self) -> list[str]:
        """End everything; the command lines of processes that had not gone by themselves after GRACE."""
        self.clients.close()
        self.rig.close()
        mark = f"CHECKPOINTD_RUN_DIR={self.rig.run_dir}"
        with suppress(WaitTimeoutError):
            until(lambda: not with_environment(mark), "the end of all", GRACE)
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
    until(lambda: b" runs: " in guest.log.read_bytes() or guest.process.poll() is not None, "the guest's boot")
    assert guest.process.poll() in (None, OwnershipError.exit_code), guest.tail()
    return guest.process.poll() is None


def reported(daemon: Daemon, *states: str, since: int = 0) -> bool:
    """Whether the daemon has said, until now, that it was in one of these states."""
    daemon.catch_up()
    return any(word.split()[-1].removeprefix("STATUS=") in states for word in daemon.notifications[since:])


def wait_failover(installation: Installation) -> FailoverEpochs | None:
    """Wait until the secondary has taken over, or has said that it has nothing to activate (None)."""
    secondary = installation.named("secondary")

    def settled() -> bool:
        standby = installation.standby()
        return standby.get("state") == "active" or (
            standby.get("state") == "syncing" and standby["reason"].startswith("the primary is silent")
        )

    try:
        until(settled, "the secondary's decision")
    except WaitTimeoutError as error:
        raise WaitTimeoutError(f"{error}: {installation.standby()}\n{secondary.tail()}") from None
    standby = installation.standby()
    if standby["state"] != "active":
        return None
    return FailoverEpochs(int(standby["committed_epoch"]), standby["acked_epoch"])


def _wrong(what: str, verdict: Verdict) -> list[str]:
    return [] if verdict.equal else [f"{what} at step {verdict.step}: {verdict.difference}"]


def check_exit(daemon: Daemon, code: int) -> list[str]:
    """Wait until the daemon ends without being told to; a complaint if its exit code is another."""
    found = daemon.wait(TIMEOUT)
    return [] if found == code else [f"{daemon.name} ended with {found}, not {code}\n{daemon.tail()}"]


def resume(pid: int) -> None:
    """Let a stopped process go on."""
    send_signal(pid, signal.SIGCONT)
