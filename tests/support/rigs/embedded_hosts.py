"""Two hosts for one embedded guest. Each has separate state and run directories, and is operated through the CLI."""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from checkpointd.ha.handovers import HandoverFile, StoredHandover
from checkpointd.ha.ownership import Ownership
from checkpointd.hypervisor.embedded import toolstack, volume
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import HypervisorError, OwnershipError, SplitBrainError
from checkpointd.wire.keys import KeyStore
from deploy.demos.kv import KvClient, UdpTransport
from deploy.demos.rig import PATIENCE, Daemon, Rig
from tests.support.harness.processes import until, wait_exited
from tests.support.rigs.daemon_clocks import ClockedRig, reported
from tests.support.rigs.installation import wait_booted

NAME = "web"
UUID = "2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11"
_clients = itertools.count()  # the guest answers a repeated request of one client from its cache


class Host(ClockedRig):
    """One of the two hosts. Its guest and its secondary share a namespace, as they share a hypervisor on Xen."""

    def __init__(self, directory: Path, namespace: str, keys: Path, address: str) -> None:
        """`keys`: the key directory of both hosts. `address`: the guest's address on either host."""
        super().__init__(directory)
        self.namespace, self.address, self._transport = namespace, address, UdpTransport(address)
        (self.state_dir / "keys").symlink_to(keys)
        self.hypervisor = EmbeddedHypervisor(namespace, self.run_dir)
        self.records = self.hypervisor.records(self.state_dir)
        self.state = self.records.host_dir
        self.volume = volume.path_of(self.hypervisor.namespace, UUID)

    def patch(self, code: str) -> None:
        """Run `code` at the start of each later process of this host."""
        folder = self.directory / "patches"
        folder.mkdir(exist_ok=True)
        with (folder / "sitecustomize.py").open("a") as file:
            file.write(f"{code}\n")
        self.environment["PYTHONPATH"] = str(folder)

    def try_boot(self, *arguments: str, disk: str = "2MiB") -> Daemon:
        """Boot the guest, and return its process once it runs or has exited."""
        words = ("--namespace", self.namespace, "--name", NAME, "--uuid", UUID, "--memory", "2MiB", "--disk", disk)
        guest = self.guest(4, *words, "--listen", self.address, *arguments)
        wait_booted(guest)
        return guest

    def boot(self, *arguments: str, disk: str = "2MiB") -> Daemon:
        return self.guest_is_up(self.try_boot(*arguments, disk=disk))

    def start_secondary(self, faults: str = "", engine_restart: str = "0s") -> Daemon:
        options = "--namespace", self.namespace, "--engine-restart-timeout", engine_restart
        return self.secondary(*options, faults=faults).ready()

    def primary_arguments(self, peer: Host) -> tuple[str, ...]:
        address = f"127.0.0.1:{peer.ports['control']}:{peer.ports['bulk']}"
        return "--uuid", UUID, "--namespace", self.namespace, "--secondary", address

    def start_primary(self, peer: Host, *arguments: str, faults: str = "") -> Daemon:
        return self.start(
            "primary", "primary", *self.primary_arguments(peer), "--no-metrics", *arguments, faults=faults
        )

    def try_protect(self, peer: Host) -> Daemon:
        """Start a primary, and return it once it protects the guest or has exited."""
        primary = self.start_primary(peer, "--interval=20ms")
        until(lambda: reported(primary, "protected") or primary.ended(0), "protection or its refusal")
        return primary

    def protect(self, peer: Host) -> Daemon:
        primary = self.try_protect(peer)
        primary.state("protected")
        return primary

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
        return self.records.load(UUID)

    @property
    def handover(self) -> StoredHandover | None:
        return HandoverFile(self.records, self.run_dir, UUID).pending(self.record)

    def client(self) -> KvClient:
        """Return a new client of the guest, on whichever host that runs."""
        return KvClient(self._transport, f"client{next(_clients)}", timeout=PATIENCE)

    def write(self, value: str) -> None:
        """Have the guest store a value and flush it to its disk."""
        client = self.client()
        client.set("key", value)
        client.save("key")

    def read(self) -> str:
        return self.client().get("key").value

    def send_command(self, verb: str) -> None:
        """Send the guest a request such as `poweroff`, and do not wait for a reply."""
        self._transport.send(f"client{next(_clients)} 1 {verb}".encode())

    def power_off(self) -> None:
        """Kill all processes of this host at one instant."""
        domain = self.domain
        super().power_off()
        if domain:
            wait_exited(domain.host)

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error:
            error.add_note(f"===== {self.name}\n{self.logs()}")
        self._transport.close()
        self.close()

    def shut_down(self, *ending: Daemon) -> None:
        """Power the guest off, and wait until it and these processes have exited."""
        host = self.hypervisor.find(uuid=UUID).host
        self.send_command("poweroff")
        for daemon in ending:
            assert daemon.wait() == 0, daemon.tail()
        until(lambda: not self.hypervisor.domains(), "the guest's shutdown")
        wait_exited(host)  # the process keeps the domain ID locked until it exits

    def has(self, value: str) -> bool:
        """Return whether this host's volume contains a value."""
        return value.encode() in self.volume.read_bytes()

    def back_up_state(self) -> Path:
        temporary = shutil.ignore_patterns("*.new")  # a running process may rename these during the copy
        return shutil.copytree(self.state, self.directory / "backup", ignore=temporary)

    def lose_state(self, backup: Path | None = None) -> None:
        """Remove the ownership records and journals, and restore `backup` if one is given."""
        shutil.rmtree(self.state)
        if backup:
            shutil.copytree(backup, self.state)


Hosts = tuple[Host, Host]


@contextmanager
def two_hosts(directory: Path) -> Iterator[Hosts]:
    keys, address = directory / "keys", f"127.0.0.1:{Rig.udp_port()}"
    KeyStore(keys).own()
    with (
        Host(directory / "a", "primary", keys, address) as alpha,
        Host(directory / "b", "secondary", keys, address) as beta,
    ):
        yield alpha, beta


def protected(alpha: Host, beta: Host, *, disk: str = "2MiB") -> tuple[Daemon, Daemon, Daemon]:
    """Return guest, primary and secondary."""
    secondary, guest = beta.start_secondary(), alpha.boot(disk=disk)
    primary = alpha.protect(beta)
    if disk != "0B":
        alpha.write("old")
    return guest, primary, secondary


def assert_refused(guest: Daemon, hint: str) -> None:
    assert guest.process.poll() == OwnershipError.exit_code, f"the guest has started\n{guest.tail()}"
    assert hint in guest.log.read_text()


def assert_split_brain(source: Host, target: Host, kept: str) -> None:
    primary = source.try_protect(target)
    if primary.process.poll() is None:  # it was accepted, and acknowledged writes reach the volume later
        until(lambda: not target.has(kept), "the resync that should have been refused")
    assert target.has(kept), "the only copy was overwritten"
    assert primary.process.poll() == SplitBrainError.exit_code, primary.tail()
    assert f"checkpointd discard {NAME}" in primary.tail() or f"checkpointd discard {UUID}" in primary.tail()
