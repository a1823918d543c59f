"""Two embedded hosts of a pair, each with a secondary, between which one guest with a disk is switched over."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from checkpointd.daemon.control import send_command
from checkpointd.ha import requests
from checkpointd.ha.handovers import HandoverFile, StoredHandover
from checkpointd.ha.ownership import Copy, Ownership
from checkpointd.ha.store import has_primary
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import DaemonError, HypervisorError
from checkpointd.util.proc import kill, start_time
from checkpointd.wire.keys import KeyStore
from deploy.demos.kv import KvClient, UdpTransport
from deploy.demos.rig import PATIENCE, Daemon, Rig
from tests.support.oracles.leaks import nothing_leaks
from tests.support.processes import until, wait_stopped
from tests.support.rigs.daemon_clocks import ClockedRig, expire

UUID = "6b0f5c1e-2d7a-4c58-8f43-0a9d3e7b1c22"
NAME = "web"


class Host(ClockedRig):
    """One host. Its directory's name is its namespace."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.name = directory.name
        self.hypervisor = EmbeddedHypervisor(self.name, self.run_dir)

    def boot(self, address: str, disk: int, *options: str) -> None:
        """`disk`: its size in bytes. `options`: further ones of `checkpointd guest`."""
        arguments = ("--listen", address, "--uuid", UUID, "--name", NAME, "--namespace", self.name, "--memory", "2MiB")
        self.guest_is_up(self.start("guest", "guest", *arguments, "--disk", f"{disk >> 20}MiB", *options))

    def serve(self, faults: str = "") -> Daemon:
        """Start the secondary."""
        return self.secondary("--namespace", self.name, faults=faults)

    def protect(self, to: Host, *arguments: str, faults: str = "") -> Daemon:
        secondary = f"127.0.0.1:{to.ports['control']}:{to.ports['bulk']}"
        options = ("--namespace", self.name, "--secondary", secondary, "--no-metrics")
        return self.start("primary", "primary", "--uuid", UUID, *options, *arguments, faults=faults)

    def command(self, *arguments: str) -> tuple[int, str]:
        """Run a command of the CLI. Return its exit code and its output."""
        process = self.start(arguments[0], *arguments)
        return process.wait(), process.log.read_text()

    @property
    def domain(self) -> DomainInfo | None:
        return next(iter(self.hypervisor.domains()), None)

    @property
    def runs_guest(self) -> bool:
        """Whether the guest has a domain here that is not paused."""
        try:
            return (domain := self.domain) is not None and not toolstack.query(domain).paused
        except HypervisorError:  # it has just been destroyed
            return False

    @property
    def record(self) -> Ownership:
        return self.hypervisor.records(self.directory / "state").load(UUID)

    @property
    def handover(self) -> StoredHandover | None:
        return HandoverFile(self.hypervisor.records(self.directory / "state"), self.run_dir, UUID).pending(self.record)

    @property
    def volume(self) -> Path:
        return self.hypervisor.namespace / f"{UUID}.disk"

    def power_off(self) -> None:
        """Kill all processes of this host."""
        for daemon in self.daemons:
            daemon.kill()
        if (domain := self.domain) is not None:
            kill(domain.host)
            until(lambda: start_time(domain.host.pid) != domain.host.start_time, "the end of the guest's process")


@contextmanager
def two_hosts(directory: Path) -> Iterator[tuple[Host, Host, str, KvClient]]:
    """Yield the hosts alpha and beta, an address for the guest, and a client of that address."""
    KeyStore(directory / "keys").own()
    with nothing_leaks(), ExitStack() as stack:
        hosts = []
        for name in ("alpha", "beta"):
            shutil.copytree(directory / "keys", directory / name / "state" / "keys")
            hosts.append(stack.enter_context(Host(directory / name)))
        address = f"127.0.0.1:{Rig.udp_port()}"
        transport = stack.enter_context(closing(UdpTransport(address)))
        try:
            yield hosts[0], hosts[1], address, KvClient(transport, "client", timeout=PATIENCE)
        except BaseException as error:
            error.add_note("\n".join(f"===== {host.name}\n{host.logs()}" for host in hosts))
            raise


# -------------------------------------------------------------------- interrupted switchovers

ENGINE, SECONDARY, SOURCE, TARGET = VICTIMS = ("engine", "secondary", "source-host", "target-host")
PRIMARY_POINTS = (
    *("primary.after-last-epoch", "primary.before-handover", "primary.handover-stored", "primary.guest-isolated"),
    *("primary.after-handover", "primary.before-destroy", "primary.after-destroy"),
)
SECONDARY_POINTS = (
    *("secondary.handover", "secondary.before-claim", "secondary.after-claim", "secondary.after-term"),
    *("secondary.before-start", "secondary.after-start", "secondary.before-handover-reply"),
)
# Reached only if the guest cannot be started on the target.
RELINQUISH_POINTS = ("secondary.before-relinquish", "secondary.after-relinquish", "primary.after-unpause")
START_FAILS = "secondary.before-start=fail+again"


def interrupt(directory: Path, point: str, victim: str) -> str:
    """Kill `victim` while a daemon is stopped at `point`, and restart what systemd or a reboot would restart. Assert
    that the guest then runs on exactly one host, has lost nothing, and can be protected. Return that host's name.
    """
    with two_hosts(directory) as (source, target, address, client):
        disk, stop = 2 << 20, f"{point}=stop"
        source.boot(address, disk)
        faults = [stop] * point.startswith("secondary") + [START_FAILS] * (point in RELINQUISH_POINTS)
        secondary = target.serve(",".join(faults))
        engine = source.protect(target, faults=stop * point.startswith("primary"))
        engine.state("protected")
        client.set("saved", "on disk")
        client.save("saved")
        client.set("unsaved", "in memory")
        with suppress(DaemonError):  # the engine may stop at the failpoint before it has replied
            send_command(source.entries("primary")[0], requests.Switchover())
        stopped = engine if point.startswith("primary") else secondary
        assert wait_stopped(stopped.pid), "the failpoint was not reached"

        {ENGINE: engine.kill, SECONDARY: secondary.kill, SOURCE: source.power_off, TARGET: target.power_off}[victim]()
        if stopped.process.poll() is None:
            stopped.process.send_signal(signal.SIGCONT)
        if victim == ENGINE and source.domain is not None:
            source.protect(target)
        # The only copy of the memory is lost with a host that may have run the guest. It then boots from its disk.
        booted = victim == TARGET and target.record.copy is Copy.CURRENT and target.record.promoted
        booted = booted and not target.record.never_ran
        # A guest that was being returned has no other memory than that on the source.
        rebooted = victim == SOURCE and point in RELINQUISH_POINTS
        if victim in (SECONDARY, TARGET):
            target.serve().ready()
        if victim == SOURCE and not rebooted:
            expire(secondary, "active")
        if booted:
            target.boot(address, disk)
        if rebooted:
            until(lambda: target.record.copy is Copy.STALE and not target.record.has_replica, "the relinquishment")
            source.boot(address, disk)

        assert client.get("saved").value == "on disk"
        assert booted or rebooted or client.get("unsaved").value == "in memory"
        client.set("after", "the fault")
        client.save("after")
        until(lambda: source.runs_guest or target.runs_guest, "the domain, which replies before it is listed")
        assert source.runs_guest != target.runs_guest
        if target.runs_guest:
            until(lambda: source.domain is None and not has_primary(source.directory / "state", UUID), "the cleanup")
            source.serve()
            target.protect(source)
        elif rebooted:
            source.protect(target)
        owner = target if target.runs_guest else source
        until(lambda: owner.status("primary").get("state") == "protected", "protection", timeout=PATIENCE)
        assert client.get("after").value == "the fault"
        return owner.name
