"""One guest with a disk on two hosts: its client, its volumes, its commands, and the documented way to `protected`.

A secondary may fence a host or fail over at any moment, so no method relies on what it found before. Waits only pace
the operator, and a repair is limited by its number of steps.
"""

from __future__ import annotations

import re
import select
import shutil
import signal
import socket
import time
import uuid
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING

from checkpointd.util.errors import OwnershipError, SplitBrainError
from tests.support.chaos.operators.deployment import NAMESPACE, Deployment, Guest
from tests.support.chaos.operators.ledger import Ledger
from tests.support.chaos.operators.machines import is_gone, run
from tests.support.processes import WaitTimeoutError, until

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from tests.support.chaos.operators.deployment import GuestProcess
    from tests.support.chaos.operators.machines import Machine, Program

# Bytes. Four regions, and more than the journal holds, so that a resync writes in place. The guest finds its keys only
# while the number of whole MiB stays the same, so the disk grows in small steps up to DISK_MAX.
DISK, DISK_STEP, DISK_MAX = 4 << 20, 64 << 10, (5 << 20) - (64 << 10)
STATE_SIZE = "128m"  # of the file system, as mount takes it; an undo log leaves 64 MiB of it free
BATCH = 8  # writes sent at once; the guest's disk queue has 16 slots
ACK_WAIT = 0.1  # s; several epochs. Later acknowledgements are collected with the next batch
SETTLE = 4.0  # s that the operator waits for a daemon that may be unable to proceed
START_TIMEOUT = 60.0  # s until a process has started or a command has ended, on an overloaded machine
REPAIR_STEPS = 16  # the longest repair has about six; each step waits for its effect
FAILING_OVER = ("standby", "probing", "fencing", "promoting", "engine-lost", "failed")  # with a replica of memory
KEY = re.compile(rb"write-(\d+)\0")


class ViolationError(Exception):
    """checkpointd has violated a guarantee."""


def wait(condition: Callable[[], object], timeout: float = SETTLE) -> bool:
    """Return whether `condition` becomes true within `timeout` s."""
    try:
        until(condition, "", timeout)
    except WaitTimeoutError:
        return False
    return True


def keys_in(path: Path) -> frozenset[int]:
    """Return the keys in the bytes of a volume."""
    try:
        return frozenset(map(int, KEY.findall(path.read_bytes())))
    except FileNotFoundError:
        return frozenset()


class Client:
    """Writes each key once, and saves it. Requests go to one host and are not repeated."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        self._last = 0

    def send(self, address: tuple[str, int]) -> set[int]:
        """Send a batch of writes, and return their keys."""
        keys = range(self._last + 1, self._last + 1 + BATCH)
        self._last = keys[-1]
        for key in keys:
            with suppress(OSError):  # the host is off
                self._socket.sendto(f"c{key % 64} {2 * key} set write-{key} v".encode(), address)
                self._socket.sendto(f"c{key % 64} {2 * key + 1} save write-{key}".encode(), address)
        return set(keys)

    def request(self, address: tuple[str, int], verb: str) -> None:
        self._last += 1
        with suppress(OSError):
            self._socket.sendto(f"operator {2 * self._last} {verb}".encode(), address)

    def receive(self, timeout: float = 0.0) -> set[int]:
        """Return the keys whose `save` was acknowledged since the last call. Waits up to `timeout` s for a reply."""
        keys = set()
        select.select([self._socket], [], [], timeout)
        with suppress(BlockingIOError):
            while True:
                _, sequence, _, *result = self._socket.recv(2048).split()
                if int(sequence) % 2 and result == [b"ok", b"1", b"v"]:
                    keys.add(int(sequence) // 2)
        return keys

    def close(self) -> None:
        self._socket.close()


class Site(Deployment):
    """The two hosts with one guest. Methods raise ViolationError."""

    def __init__(self, directory: Path, log: Callable[[str], None]) -> None:
        super().__init__(directory, 0, 0, log)
        for host in self.machines:
            run("mount", "-o", f"remount,size={STATE_SIZE}", str(host.state_dir))
        self.guest = Guest(0)
        self.ledger = Ledger()
        self.size = DISK
        self.counts: Counter[str] = Counter()  # of outcomes, for the report
        # Why checkpointd cannot determine the current copy; "" if it can. Cleared once the guest is protected.
        self.ambiguity = ""
        # Hosts on which the guest has run since its last clean shutdown there, or since they were the secondary.
        self.unclean: set[str] = set()
        self._current: set[int] = set()  # the keys that a boot must find, unless `ambiguity` is set
        self._client = Client()
        self._unplugged = ""  # Machine.boot_name of the host whose link is cut

    def reset(self) -> None:
        """Reinstall both hosts, except for their keys, and protect a new guest."""
        for host in self.machines:
            host.cut_power()
            shutil.rmtree(self.state(host), ignore_errors=True)
            shutil.rmtree(host.volumes / NAMESPACE, ignore_errors=True)
        self._client.close()
        self._client, self.ledger, self.size = Client(), Ledger(), DISK
        self.guest, self.ambiguity, self._current = Guest(0, str(uuid.uuid4())), "", set()
        self.repair()

    def close(self) -> None:
        self._client.close()
        super().close()

    # ------------------------------------------------------------ writes and volumes

    def volume(self, host: Machine) -> Path:
        return host.volumes / NAMESPACE / f"{self.guest.uuid}.disk"

    def state(self, host: Machine) -> Path:
        """Return the part of a host's state directory that has the ownership records, journals and undo logs."""
        return host.state_dir / "embedded"

    def keys(self, host: Machine) -> frozenset[int]:
        return keys_in(self.volume(host))

    def running(self, host: Machine | None = None) -> list[GuestProcess]:
        """Return the processes that run the guest, paused or not, on one host or on both."""
        processes = self.processes(self.guest)
        self.unclean.update(process.host.name for process in processes)
        return [process for process in processes if host in (None, process.host)]

    def write(self, timeout: float = ACK_WAIT) -> None:
        """Send a batch to each running copy, and wait up to `timeout` s for the acknowledgements."""
        sent = {
            key
            for process in self.running()
            for key in self._client.send((process.host.client_address, self.guest.port))
        }
        deadline = time.monotonic() + timeout
        while not sent <= self.ledger.acknowledged and (left := deadline - time.monotonic()) > 0:
            self._collect(left)

    def request(self, host: Machine, verb: str) -> None:
        """Send `poweroff` or `reboot` to the guest."""
        self._client.request((host.client_address, self.guest.port), verb)

    def _collect(self, timeout: float = 0.0) -> None:
        keys = self._client.receive(timeout)
        self.ledger.acknowledge(keys)
        self._current |= keys
        self.counts["writes acknowledged"] += len(keys)

    def audit(self) -> None:
        """Check that every acknowledged write is on a volume. The guest acknowledges a `save` only after the write, so
        its memory needs no inspection.
        """
        self._collect()
        volumes = {host.name: self.keys(host) for host in self.machines}
        if self.ledger.missing(volumes):  # a read that races with a write may be torn
            volumes = {host.name: self.keys(host) for host in self.machines}
        if lost := self.ledger.audit(volumes):
            raise ViolationError(f"lost write: {len(lost)} acknowledged keys are on no volume: {sorted(lost)[:8]}")

    def destroy_volume(self, host: Machine, change: Callable[[Path], object]) -> None:
        """Let the operator remove or overwrite a volume, on a host where the guest does not run."""
        self.audit()
        before = self.keys(host)
        change(self.volume(host))
        self.ledger.destroyed(before)
        self.audit()

    # ------------------------------------------------------------ commands

    def secondary_arguments(self, machine: Machine) -> list[str]:
        return [
            *("secondary", "--listen", machine.link, "--namespace", NAMESPACE, "--no-metrics"),
            *("--peer-timeout", "500ms", "--engine-restart-timeout", "1s", "--fence-command", str(self.switch.command)),
        ]

    def power_on(self, host: Machine) -> None:
        """Boot a host if it is off, and start its secondary if it has none."""
        if not host.on:
            host.boot()
        if self.secondary(host) is None:
            secondary = self.start_secondary(host)
            until(lambda: secondary.code is not None or secondary.is_ready(), "the secondary", START_TIMEOUT)

    def partition(self, host: Machine) -> None:
        host.plug("link", up=False)
        self._unplugged = host.boot_name

    @property
    def is_partitioned(self) -> bool:
        return any(host.boot_name == self._unplugged for host in self.machines)

    def call(self, host: Machine, *arguments: str) -> tuple[int, str]:
        code, text = host.call(arguments[0], *arguments, timeout=START_TIMEOUT)
        self.log(f"  {host.name}: {arguments[0]}: {code}: {' '.join(text.split())}")
        return code, text

    def start_guest(self, host: Machine, name: str, namespace: str, port: int) -> Program:
        """Start a guest process with the guest's UUID, and wait until it runs or has been refused."""
        program = host.start(
            name,
            *("guest", "--name", self.guest.name, "--uuid", self.guest.uuid, "--namespace", namespace),
            *("--memory", "2MiB", "--disk", f"{self.size >> 10}KiB", "--listen", f"0.0.0.0:{port}"),
        )
        until(lambda: " runs: " in program.text() or program.code is not None, "the guest", START_TIMEOUT)
        self.log(f"  {host.name}: {name}: {program.code}: {' '.join(program.text().split())}")
        return program

    def boot(self, host: Machine) -> Program:
        """Cold-start the guest, and check that the start gate has admitted neither a stale disk nor a second copy."""
        self.audit()
        others = self.running(self.other(host))
        program = self.start_guest(host, self.guest.name, NAMESPACE, self.guest.port)
        if " runs: " not in program.text():
            self.counts["cold starts refused"] += program.code == OwnershipError.exit_code
            return program
        self.counts["cold starts admitted"] += 1
        self.ledger.reinstated(host.name)
        if not self.ambiguity:
            self.counts["cold starts admitted and checked for stale data"] += 1
            if stale := self._current - self.keys(host):
                raise ViolationError(f"stale start: {host.name} has booted without {len(stale)} acknowledged keys")
            if any(process in others and not process.ask("info").get("paused", True) for process in self.running()):
                raise ViolationError(f"double start: {host.name} has booted the guest, which runs on the other host")
        return program

    def start_primary(self, host: Machine, name: str = "", namespace: str = NAMESPACE, faults: str = "") -> Program:
        return host.start(
            name or self.guest.engine_name,
            *("primary", "--uuid", self.guest.uuid, "--namespace", namespace, "--secondary", self.other(host).link),
            *("--interval", "30ms", "--peer-timeout", "500ms", "--max-output-delay", "0s", "--no-metrics"),
            faults=faults,
        )

    def primary(self, host: Machine) -> Program | None:
        return host.running(self.guest.engine_name)

    def settle(self, primary: Program) -> None:
        """Wait until a new primary protects its guest, has exited, or waits for a secondary."""
        wait(lambda: primary.code is not None or primary.state(), START_TIMEOUT)

        def reachable() -> bool:
            return self.secondary(self.other(primary.host)) is not None and not self.is_partitioned

        wait(lambda: primary.code is not None or primary.state() == "protected" or not reachable())
        outcome = primary.state() if primary.code is None else f"{primary.code}: {primary.text().strip()[-400:]}"
        self.log(f"  {primary.host.name}: {primary.name}: {' '.join(outcome.split())}")
        self.counts["split brains reported"] += primary.code == SplitBrainError.exit_code

    def stop(self, program: Program, number: int = signal.SIGTERM) -> None:
        """Signal a daemon, and wait for its exit. A daemon that waits for its peer keeps running."""
        program.signal(number)
        wait(lambda: program.code is not None, SETTLE / 2)

    def destroy(self, process: GuestProcess) -> None:
        """Destroy a copy of the guest, as `xl destroy` does, and stop its primary."""
        process.ask("destroy")
        if not wait(lambda: is_gone(process.pid)):
            process.host.signal(process.pid, signal.SIGKILL)
        if not wait(lambda: not self.primary(process.host), SETTLE / 4) and (primary := self.primary(process.host)):
            self.stop(primary, signal.SIGKILL)

    def force(self, host: Machine, command: str) -> str:
        """Run `failover --force` or `standalone --force`, and return its refusal; "": there was none. Its warning
        covers only what the command itself removes from this host's volume, by rolling a resync back.
        """
        self.audit()
        before = self.keys(host)
        code, text = self.call(host, command, self.guest.uuid, "--force", "--namespace", NAMESPACE)
        if code > 0 and host.on:
            return text
        self.unclean.add(host.name)
        self.ambiguity = f"{command} --force"  # also if a fence has interrupted it
        if code == 0 and not ("erified: " in text and "Data: " in text):
            raise ViolationError(f"no warning: {command} --force has printed {text!r}")
        if code or "are missing" in text:
            self.ledger.destroyed(before - self.keys(host))
        self.counts[f"`{command} --force` accepted"] += code == 0
        self.counts["resyncs rolled back by `failover --force`"] += bool(before - self.keys(host))
        return ""

    def discard(self, host: Machine) -> None:
        """Run `discard`. Its warning covers the volumes that it names."""
        self.audit()
        before = self.keys(host)
        code, text = self.call(host, "discard", self.guest.uuid, "--namespace", NAMESPACE)
        if code > 0 and host.on:
            return
        self.ambiguity = "discard"
        if self.volume(host).name in text:
            self.ledger.discarded(host.name, before | self.keys(host))
        self.counts["`discard` accepted"] += code == 0

    # ------------------------------------------------------------ the runbook

    def repair(self) -> None:
        """Protect the guest again with the documented commands. Keeps the running copy, else the one with most keys."""
        self.switch.fail(0)
        self._unplugged = ""
        for host in self.machines:
            host.plug("link", up=True)
        for _ in range(REPAIR_STEPS):
            if not (problem := self._repair_step()):
                return
            self.audit()
        raise ViolationError(f"not repairable: {problem}")

    def _repair_step(self) -> str:
        """Take the next step. Returns what was wrong; "": the guest is protected."""
        for host in self.machines:
            self.power_on(host)
        processes = self.running()
        if len(processes) > 1:
            self.destroy(
                min(
                    processes, key=lambda process: (not process.ask("info").get("paused"), len(self.keys(process.host)))
                )
            )
            return "two copies run"
        return self._protect(processes[0]) if processes else self._revive()

    def _protect(self, process: GuestProcess) -> str:
        host, peer = process.host, self.other(process.host)
        primary = self.primary(host) or self.start_primary(host)
        self.settle(primary)
        if primary.code == SplitBrainError.exit_code and not self.running(peer):
            if not self.ambiguity:
                raise ViolationError("needless split brain: no override, clone, volume or state directory explains it")
            self.discard(peer)
        elif primary.code is not None and process.ask("info").get("paused"):
            self.destroy(process)  # the other host has failed over
        if primary.code is not None or primary.state() != "protected":
            return f"the primary on {host.name} is {primary.state()}, exit code {primary.code}"
        self.write()
        self.audit()
        keys = self.keys(host) & self.ledger.acknowledged
        if not wait(lambda: keys <= self.keys(peer)):
            return f"the guest is protected, and the volume on {peer.name} is missing acknowledged keys"
        if not self.ambiguity and (stale := self._current - keys):
            raise ViolationError(f"stale guest: {host.name} runs it without {len(stale)} acknowledged keys")
        self.audit()
        self.ambiguity, self._current, self.unclean = "", set(keys), {host.name}
        for each in self.machines:
            self.ledger.reinstated(each.name)
        return ""

    def _revive(self) -> str:
        for host in self.machines:
            if primary := self.primary(host):  # it waits for a guest that has exited
                self.stop(primary, signal.SIGKILL)
        for host in self.machines:
            if (state := host.secondary_states().get(self.guest.uuid)) in FAILING_OVER:
                if not wait(self.running, SETTLE / 2) and "`checkpointd discard" in self.force(host, "failover"):
                    self.discard(host)
                return f"the secondary on {host.name} is {state}"
        if self.running():
            return "the guest has just failed over"
        hosts = sorted(self.machines, key=lambda host: -len(self.keys(host) & self.ledger.acknowledged))
        best = self.boot(hosts[0])
        if best.code is None or self.boot(hosts[1]).code is None:
            return "the guest has just booted"
        # The refusal names the command.
        if advice := re.search(r"`checkpointd (failover|standalone) \S+ --force`", best.text()):
            if "`checkpointd discard" in self.force(hosts[0], advice[1]):
                self.discard(hosts[0])
        elif "`checkpointd discard" in best.text():
            self.discard(hosts[1])
        return f"the guest does not boot: {best.text().strip()}"
