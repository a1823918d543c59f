"""One guest with a disk on two hosts: its client, its volumes, and what a pair and a cluster have in common.

A secondary may fence a host or fail over at any moment, so no method relies on what it found before. Waits only pace
the operator, and a repair is limited by its number of steps.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import shutil
import signal
import time
import uuid
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from checkpointd.cli.main import INTERRUPTED
from checkpointd.daemon import history
from checkpointd.devices.block.geometry import REGION_BYTES
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.embedded.volume import NAME as DISK_NAME
from checkpointd.util.errors import NoSuchDomainError, OwnershipError
from deploy.demos.rig import Daemon, RigError
from tests.support.chaos.operators.deployment import Deployment, Guest, GuestProcess
from tests.support.chaos.operators.instrumentation import NEXT_PRIMARY
from tests.support.chaos.operators.ledger import Ledger
from tests.support.harness.files import find_files
from tests.support.harness.processes import becomes_true, command_line, send_signal
from tests.support.oracles import volumes
from tests.support.oracles.boots import is_valid, last_replica
from tests.support.rigs.fork_server import running
from tests.support.rigs.kv_clients import Addresses, RecordingTransport
from tests.support.rigs.machines import Machine, is_gone, run

# Bytes. A resync exceeds the journal, so it writes in place. The guest finds its keys only while the number of whole
# MiB stays the same, so the disk grows in small steps up to DISK_MAX.
DISK, DISK_STEP, DISK_MAX = 16 << 20, 64 << 10, (17 << 20) - (64 << 10)
REGIONS = DISK // REGION_BYTES
HOT_REGIONS = 4  # each batch writes to all of these, and to the next one of the others, which are cold
PAGES = 256  # of the guest's store, at equal distances on its disk (guest_kv.c)
STATE_SIZE = "128m"  # of the file system, as mount takes it; an undo log leaves 64 MiB of it free
BATCH = 8  # writes sent at once; the guest's disk queue has 16 slots
ACK_WAIT = 0.3  # s; several epochs. Later acknowledgements are collected with the next batch
INTERVALS = {"remus": "80ms", "colo": "250ms"}  # by mode; in COLO mode, output that matches later causes a checkpoint
PEER_TIMEOUT = "1s"
POLL = 0.02, 0.25  # s between two polls, which take CPU time from the other seeds
SETTLE = 4.0  # s that the operator waits for a daemon that may be unable to proceed
START_TIMEOUT = 60.0  # s until a process has started or a command has ended, on an overloaded machine
COMMAND_TIMEOUT = "15s"  # a boot and a full sync take a few seconds
SERVE_LIMIT = 45.0  # s until a returning host must serve the guest; it waits for an absent one for 4 s
REPAIR_STEPS = 16  # the longest repair has about six; each step waits for its effect
REBOOT_AT = 5  # the step of a repair that reboots a host whose files were changed under its daemons
PROMOTING = ("standby", "peer-lost", "claiming", "claimed", "promoting")
WITH_REPLICA = (*PROMOTING, "syncing", "engine-lost", "failed")  # the states with a replica of memory, or a part of one
PRIMARY, SECONDARY = "main primary", "main secondary"  # in their command lines
SECONDARY_VM = "checkpointd.hypervisor.embedded.secondary_host"  # its module
DIVERGE = "random"  # a request to which the two VMs reply differently
# The files of a new installation that are no credentials: the copy of etcd's content, and the history of commands.
CHANGING = ("state.json", "commands.jsonl")
OVERRIDE = re.compile(r"`checkpointd (failover|standalone) \S+ --force`")
REPLICA_ADVISED = "To boot from the replica"
REBOOTING = "still has a domain on this host"  # the refusal while a rebooting guest waits at the start gate
KEY = re.compile(rb"write-(\d+)-\d+\0")


class ViolationError(Exception):
    """checkpointd has violated a guarantee."""


@dataclass(frozen=True, slots=True)
class Interruption:
    """Ends a command early: with a signal, or if that is None, with its own --timeout."""

    signal: signal.Signals | None
    after: float  # s from the command's entry in the history


def wait(condition: Callable[[], object], timeout: float = SETTLE) -> bool:
    return becomes_true(condition, timeout, POLL)


def keys_of(blocks: volumes.Blocks) -> frozenset[int]:
    return frozenset(map(int, KEY.findall(b"".join(blocks.values()))))


def keys_in(path: Path) -> frozenset[int]:
    """Return the keys in the bytes of a volume."""
    return keys_of(volumes.blocks_in(path))


def name_in(region: int, key: int) -> str:
    """Return a name for a key that the guest stores in this region, unless that is full. It hashes with FNV-1a."""
    for salt in itertools.count():
        name, value = f"write-{key}-{salt}", 0xCBF29CE484222325
        for byte in name.encode():
            value = (value ^ byte) * 0x100000001B3 % (1 << 64)
        if value % PAGES * REGIONS // PAGES == region:
            break
    return name


def files_in(directory: Path) -> list[Path]:
    """Return the regular files below a directory, relative to it."""
    return sorted(path.relative_to(directory) for path in find_files(directory) if path.is_file())


def restore(path: Path, content: bytes, *, in_place: bool) -> None:
    """Write a file as `dd conv=notrunc` does, or rename a new one over it."""
    target = path if in_place else path.with_name("restored")
    target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with open(os.open(target, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
        file.write(content)
        file.truncate()
    if not in_place:
        target.replace(path)


class Client:
    """Writes each key once, and saves it. Requests go to one host and are not repeated."""

    def __init__(self, addresses: Addresses) -> None:
        self.transport = RecordingTransport(addresses)
        self.batch: set[int] = set()  # the keys of the last one
        self._last = 0
        self._cold = itertools.cycle(range(HOT_REGIONS, REGIONS))

    def send(self, host: Machine) -> set[int]:
        """Send a batch of writes, and return their keys."""
        keys = range(self._last + 1, self._last + 1 + BATCH)
        self._last, self.batch = keys[-1], set(keys)
        for key, region in itertools.zip_longest(keys, range(HOT_REGIONS), fillvalue=next(self._cold)):
            name = name_in(region, key)
            self.transport.send(f"c{key % 64} {2 * key} set {name} v".encode(), host.name)
            self.transport.send(f"c{key % 64} {2 * key + 1} save {name}".encode(), host.name)
        return self.batch

    def request(self, host: Machine, verb: str) -> None:
        self._last += 1
        self.transport.send(f"operator {2 * self._last} {verb}".encode(), host.name)

    def receive(self, timeout: float = 0.0) -> set[int]:
        """Return the keys whose `save` was acknowledged since the last call. Waits up to `timeout` s for a reply."""
        keys = set()
        while data := self.transport.receive(timeout):
            _, sequence, _, *result = data.split()
            if int(sequence) % 2 and result == [b"ok", b"1", b"v"]:
                keys.add(int(sequence) // 2)
            timeout = 0.0
        return keys


class Site(Deployment, ABC):
    """The two hosts with one guest. Methods raise ViolationError."""

    def __init__(self, directory: Path, log: Callable[[str], None], mode: str) -> None:
        super().__init__(directory, 0, 0, log)
        self.mode = mode
        for host in self.machines:
            run("mount", "-o", f"remount,size={STATE_SIZE}", str(host.state_dir))
        self.guest = Guest(0)
        self.ledger = Ledger()
        self.size = DISK
        self.counts: Counter[str] = Counter()  # of outcomes, for the report
        # Why checkpointd cannot determine the current copy; "" if it can. Cleared once the guest is protected.
        self.ambiguity = ""
        # Whether the disk or the standby was removed, or a volume restored. An older copy still must not boot. Cleared
        # likewise.
        self.needs_consent = False
        self.interruption: Interruption | None = None  # of the next call()
        self.undo: list[tuple[Machine, str]] = []  # the command lines with which the next repair begins
        self._read_only: set[Machine] = set()  # the hosts whose volume cannot be opened for writing
        # Hosts on which the guest has run since its last clean shutdown there, or since they were the secondary.
        self.unclean: set[str] = set()
        self._current: set[int] = set()  # the keys that a boot must find, unless `ambiguity` is set
        self._client = Client(self.addresses(self.guest))
        self._unplugged = ""  # Machine.boot_name of the host whose link is cut
        self._tampered: set[str] = set()  # the boot names of hosts whose files were changed under their daemons
        self._moved: dict[Path, frozenset[int]] = {}  # the volumes that were moved aside, and their last known keys
        self._credentials: dict[Machine, dict[Path, bytes]] = {}  # the state files that the installation has written

    def reset(self) -> None:
        """Reinstall both hosts, and protect a new guest."""
        for host in self.machines:
            host.power_off()
        for host in self.machines:
            for path in (*host.state_dir.iterdir(), *host.volumes.iterdir()):
                shutil.rmtree(path) if path.is_dir() else path.unlink()
            host.boot()
        self._client.transport.close()
        self._client, self.ledger, self.size, self._moved = Client(self.addresses(self.guest)), Ledger(), DISK, {}
        self.guest, self.ambiguity, self._current = Guest(0, str(uuid.uuid4())), "", set()
        self.needs_consent, self.undo = False, []
        self._install()
        for host in self.machines:
            files = (host.state_dir / name for name in files_in(host.state_dir))
            self._credentials[host] = {path: path.read_bytes() for path in files if path.name not in CHANGING}
        self.repair()

    @abstractmethod
    def _install(self) -> None:
        """Make the hosts known to each other."""

    @abstractmethod
    def namespace(self, host: Machine) -> str:
        """Return the namespace of the guest on a host."""

    @abstractmethod
    def power_on(self, host: Machine) -> bool:
        """Boot a host if it is off, and start its services. Returns False if they were running."""

    @abstractmethod
    def _repair_step(self) -> str:
        """Take the next step, with both hosts on. Returns what was wrong; "": the guest is protected."""

    def close(self) -> None:
        self._client.transport.close()
        super().close()

    # ------------------------------------------------------------ writes and volumes

    def volume(self, host: Machine) -> Path:
        return host.volumes / self.namespace(host) / f"{self.guest.uuid}.disk"

    def volume_on(self, host: Machine) -> str:
        """Return the path of volume() within its host."""
        return f"/run/checkpointd/embedded/{self.volume(host).relative_to(host.volumes)}"

    def state(self, host: Machine) -> Path:
        """Return the part of a host's state directory that has the ownership records, journals and undo logs."""
        return host.state_dir / "embedded"

    def keys(self, host: Machine) -> frozenset[int]:
        return keys_in(self.volume(host))

    def running(self, host: Machine | None = None) -> list[GuestProcess]:
        """Return the processes that run the guest, paused or not, on one host or on both."""
        processes = self.processes(self.guest)
        for process in processes:
            self.unclean.add(process.host.name)
        return [process for process in processes if host in (None, process.host)]

    def write(self, timeout: float = ACK_WAIT) -> bool:
        """Send a batch to each running copy, and return whether it is acknowledged within `timeout` s."""
        return self._write(timeout, lambda: None)

    def _write(self, timeout: float, then: Callable[[], object]) -> bool:
        """Like write(), and call `then` after the wait. A copy that confirms a write must have all earlier ones."""
        earlier = set() if self.ambiguity else set(self._current)
        batches = {process.host: self._client.send(process.host) for process in self.running() if process.has_disk}
        sent, deadline = set[int]().union(*batches.values()), time.monotonic() + timeout
        while not sent <= self.ledger.acknowledged and (left := deadline - time.monotonic()) > 0:
            self._collect(left)
        then()
        for host, batch in batches.items():
            if batch & self.ledger.acknowledged and (stale := earlier - self.keys(host)):
                raise ViolationError(f"stale guest: {host.name} serves it without {len(stale)} acknowledged keys")
        return bool(sent) and sent <= self.ledger.acknowledged

    def crash(self, owner: Machine, *hosts: Machine) -> bool:
        """Cut the power of these hosts at one instant, just after a confirmed write. Return whether the guest's standby
        has acknowledged that write, and so is up to date.
        """
        pids = [pid for host in hosts for pid, _ in host.pids()]

        def stop_all() -> None:
            for pid in pids:
                send_signal(pid, signal.SIGSTOP)

        confirmed = self._write(SETTLE, stop_all)
        events = [each for each in history.read(owner.state_dir) if each.uuid == self.guest.uuid]
        for host in hosts:
            host.power_off()
        return confirmed and is_valid(last_replica(events))

    @abstractmethod
    def require_service(self, standby: Machine) -> None:
        """After a crash of both hosts, check that those that have returned serve the guest with all its writes."""

    def request(self, host: Machine, verb: str) -> None:
        """Send `poweroff`, `reboot` or DIVERGE to the guest."""
        self._client.request(host, verb)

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
        for path, known in self._moved.items():  # a guest still writes to the volume that it has opened
            self._moved[path] = known | keys_in(path)
            self.ledger.moved_aside(self._moved[path] - known)
        found = {host.name: self.keys(host) for host in self.machines}
        if self.ledger.missing(found):  # a read that races with a write may be torn
            found = {host.name: self.keys(host) for host in self.machines}
        if lost := self.ledger.audit(found):
            raise ViolationError(f"lost write: {len(lost)} acknowledged keys are on no volume: {sorted(lost)[:8]}")

    def compare_volumes(self) -> bool:
        """Check that both volumes are equal if the guest is protected. Returns whether it was."""
        for process in self.running():
            host = process.host
            if not (process.has_disk and self.is_protected(host)):
                continue
            self._collect()
            volume, unconfirmed = self._opened_by(process), self._client.batch - self.ledger.acknowledged
            in_flight = {at for at, data in volumes.blocks_in(volume).items() if keys_of({at: data}) & unconfirmed}
            diverge = partial(self.request, host, DIVERGE) if self.mode == "colo" else lambda: None
            regions = volumes.compare(
                volume, self.volume(self.other(host)), partial(self.is_protected, host), diverge, in_flight
            )
            if regions:
                raise ViolationError(f"different volumes: {host.name} is protected, with the regions {sorted(regions)}")
            if regions is not None:
                self.counts["comparisons of both volumes"] += 1
                return True
        return False

    def _opened_by(self, process: GuestProcess) -> Path:
        """Return the volume that a guest uses, which may have been replaced since."""
        volume = self.volume(process.host)
        with suppress(OSError):
            for link in Path(f"/proc/{process.pid}/fd").iterdir():
                with suppress(OSError):
                    if link.readlink().name == f"{volume.name} (deleted)":
                        return next((aside for aside in self._moved if aside.samefile(link)), volume)
        return volume

    def change_volume(self, host: Machine, content: volumes.Blocks, *, in_place: bool) -> None:
        """Give a host's volume another content. The old one is moved aside, so that no last copy is destroyed."""
        self.audit()
        volume, aside = self.volume(host), host.volumes / f"aside-{len(self._moved)}"
        self._moved[aside] = frozenset()
        if in_place:
            self.needs_consent = True
            self._tampered.add(host.boot_name)
            volumes.write_blocks(aside, volumes.blocks_in(volume), self.size)
            volumes.write_blocks(volume, content, self.size)
        else:
            self.tamper(host, "a replaced volume")
            aside.hardlink_to(volume)
            volumes.write_blocks(replacement := volume.with_name("restored"), content, self.size)
            replacement.replace(volume)
        self.audit()

    def changes_clean_region(self, host: Machine, content: volumes.Blocks) -> bool:
        """Return whether a restore would change a region that the host's change log does not have as dirty. Otherwise
        it cannot be distinguished from the writes of a guest that has crashed.
        """
        log = ChangeLog(OwnershipStore(host.state_dir, self.namespace(host)).host_dir, self.guest.uuid, DISK_NAME)
        with suppress(OSError, ValueError):
            if (record := log.load()) and not record.closed:
                dirty, changed = (
                    log.dirty_regions(record),
                    volumes.differing(volumes.blocks_in(self.volume(host)), content),
                )
                return any(dirty.startswith(b"\0", offset // REGION_BYTES) for offset in changed)
        return True

    def make_read_only(self, host: Machine) -> bool:
        """Let boots and sessions fail to open a host's volume, until the next repair. Returns False if it is off."""
        if not host.on:
            return False
        self.needs_consent = True
        self._read_only.add(host)
        host.set_read_only(self.volume_on(host), read_only=True)
        return True

    def tamper(self, host: Machine, ambiguity: str) -> None:
        """Record a change to a host's files. Running daemons may be affected until the host's next boot."""
        self.ambiguity = ambiguity
        self._tampered.add(host.boot_name)

    # ------------------------------------------------------------ commands

    def pids(self, host: Machine, command: str) -> list[int]:
        """Return a host's PRIMARY, SECONDARY or SECONDARY_VM processes, also those that a daemon has started."""
        by_module = running(command)
        return [pid for pid, _ in host.pids() if pid in by_module or command in command_line(pid)]

    def end(self, host: Machine, command: str, number: int = signal.SIGTERM) -> bool:
        """Signal pids(), wait for their exit, and return whether there were any. A daemon that waits for its peer keeps
        running.
        """
        pids = self.pids(host, command)
        for pid in pids:
            send_signal(pid, number)
        # A process is a zombie before it has an exit code, and power_on() restarts only a daemon that has one.
        programs = [program for program in host.daemons if program.pid in pids]
        wait(lambda: all(map(is_gone, pids)) and all(each.code is not None for each in programs), SETTLE / 2)
        return bool(pids)

    def replica(self, host: Machine) -> dict[str, Any]:
        """Return the guest's status on a host's secondary, or {}."""
        return next(iter(host.status("secondary").get("domains", ())), {})

    def is_comparing(self, host: Machine) -> bool:
        return (self.replica(host).get("secondary_vm") or {}).get("state") == "comparing"

    def is_protected(self, host: Machine) -> bool:
        status = host.status("primary")
        return status.get("state") == "protected" and bool(status["standby_ready"])

    @property
    def primary_options(self) -> tuple[str, ...]:
        timing = ("--interval", INTERVALS[self.mode], "--heartbeat", "200ms", "--peer-timeout", PEER_TIMEOUT)
        return ("--mode", self.mode, *timing, "--max-output-delay", "0s", "--buffer-memory", "16MiB")

    def begin_resync(self, host: Machine, variables: dict[str, str]) -> None:
        """Let the guest on a host write without protection. Its next primary gets these environment variables."""
        self.configure_next_primary(host, None)
        self.end(host, PRIMARY)
        for _ in range(3):
            self.write()
        self.configure_next_primary(host, variables)

    def configure_next_primary(self, host: Machine, variables: dict[str, str] | None) -> None:
        for directory in host.files("run"):
            with suppress(OSError):  # the host was fenced
                restore(directory / NEXT_PRIMARY, json.dumps(variables).encode(), in_place=False)

    def partition(self, host: Machine) -> None:
        host.plug("link", up=False)
        self._unplugged = host.boot_name

    @property
    def is_partitioned(self) -> bool:
        return any(host.boot_name == self._unplugged for host in self.machines)

    def words(self, host: Machine, line: str) -> list[str]:
        """Split a command line for a host, and fill in its placeholders."""
        return [word.format_map(self._placeholders(host)) for word in line.split()]

    def _placeholders(self, host: Machine) -> dict[str, object]:
        return {
            "guest": self.guest.name,
            "host": host.name,
            "address": host.link,
            "peer": self.other(host).name,
            "peer_address": self.other(host).link,
            "namespace": self.namespace(host),
            "volume": self.volume_on(host),
            "size": f"{self.size >> 10}KiB",
            "time": COMMAND_TIMEOUT,
        }

    def call(self, host: Machine, *arguments: str) -> tuple[int, str]:
        """Run a command, and return its exit code and output. The code is negative if a signal has ended it."""
        words, interruption, self.interruption = list(arguments), self.interruption, None
        if interruption and not interruption.signal and "--timeout" in words:
            words[words.index("--timeout") + 1] = f"{1 + round(1000 * interruption.after)}ms"
            self.counts["commands with a timeout below a second"] += 1
        recorded = self._recorded_commands(host)
        program = host.start(words[0], *words)
        if interruption and interruption.signal:
            wait(lambda: program.code is not None or self._recorded_commands(host) != recorded)
            time.sleep(interruption.after)
            program.signal(interruption.signal)
        try:
            code, text = host.finish(program, START_TIMEOUT)
        except RigError as error:
            raise ViolationError(f"hung command: {' '.join(words)}") from error
        code = -signal.SIGINT if code == INTERRUPTED else code
        self.counts["commands ended by a signal or a fence"] += code < 0
        self.log(f"  {host.name}: {' '.join(words)}: {code}: {' '.join(text.split())}")
        return code, text

    def _recorded_commands(self, host: Machine) -> list[bytes]:
        with suppress(OSError):  # a daemon has removed a file meanwhile
            return [path.read_bytes() for path in find_files(host.state_dir, "commands.jsonl")]
        return []

    def start_guest(self, host: Machine, name: str, namespace: str, port: int, *, disk: bool = True) -> Daemon:
        """Start a guest process with the guest's UUID, and wait until it runs or has been refused."""
        program = host.start(
            name,
            *("guest", "--name", self.guest.name, "--uuid", self.guest.uuid, "--namespace", namespace),
            *("--memory", "2MiB", "--listen", f"0.0.0.0:{port}"),
            *("--disk", f"{self.size >> 10}KiB") * disk,
        )
        program.has_booted()
        self.log(f"  {host.name}: {name}: {program.code}: {' '.join(program.text().split())}")
        return program

    def boot(self, host: Machine, *, disk: bool = True) -> Daemon:
        """Cold-start the guest, and check that the start gate has admitted neither a stale disk nor a second copy."""
        self.audit()
        others = self.running(self.other(host))
        program = self.start_guest(host, self.guest.name, self.namespace(host), self.guest.port, disk=disk)
        if " runs: " not in program.text():
            self.counts["cold starts refused"] += program.code == OwnershipError.exit_code
            return program
        self.counts["cold starts admitted"] += 1
        if disk:
            self.ledger.reinstated(host.name)
        if not self.ambiguity:
            self.counts["cold starts admitted and checked for stale data"] += 1
            if disk and (stale := self._current - self.keys(host)):
                raise ViolationError(f"stale start: {host.name} has booted without {len(stale)} acknowledged keys")
            if any(process in others and not process.ask("info").get("paused", True) for process in self.running()):
                raise ViolationError(f"double start: {host.name} has booted the guest, which runs on the other host")
        return program

    def destroy(self, process: GuestProcess) -> None:
        """Destroy a copy of the guest, as `xl destroy` does, and stop its primary."""
        process.ask("destroy")
        if not wait(lambda: is_gone(process.pid)):
            send_signal(process.pid, signal.SIGKILL)
        if not wait(lambda: not self.pids(process.host, PRIMARY), SETTLE / 4):
            self.end(process.host, PRIMARY, signal.SIGKILL)

    def force(self, host: Machine, command: str) -> str:
        """Run `failover --force` or `standalone --force`, and return its refusal; "": there was none."""
        self.audit()
        before = self.keys(host)
        code, text = self.call(host, command, self.guest.uuid, "--force", "--namespace", self.namespace(host))
        if (code > 0 and host.on) or (code == 0 and "Nothing was changed" in text):
            return text
        self.unclean.add(host.name)
        self.ambiguity = f"{command} --force"  # also if a fence has interrupted it
        if code == 0 and not ("erified: " in text and "Data: " in text):
            raise ViolationError(f"no warning: {command} --force has printed {text!r}")
        if code or "are missing" in text:  # it may roll back a partial resync from a volume that is now aside
            self.ledger.moved_aside((before - self.keys(host)) & frozenset().union(*self._moved.values()))
        if code == 0:
            self.ledger.reinstated(host.name)
        self.counts["resyncs rolled back by `failover --force`"] += bool(before - self.keys(host))
        return ""

    def accept(self, host: Machine, advice: str = "") -> str:
        """Run `disk accept` with the options that `advice` names, and return its refusal; "": there was
        none. It excuses no loss.
        """
        options = ["--yes", "--namespace", self.namespace(host)]
        if is_removed := "--disk disk" in advice:
            options += ["--disk", "disk"]
        if is_removed or "--volume disk=" in advice:
            options += ["--volume", f"disk={self.volume_on(host)}"]
        code, text = self.call(host, "disk", "accept", self.guest.uuid, *options)
        if code <= 0 or not host.on:
            self.ambiguity = "disk accept"
        return text if code else ""

    def discard(self, host: Machine) -> str:
        """Run `discard`, and return its refusal; "": there was none. Its warning covers the volumes that it names."""
        self.audit()
        before = self.keys(host)
        code, text = self.call(host, "discard", self.guest.uuid, "--yes", "--namespace", self.namespace(host))
        if code > 0 and host.on:
            return text
        self.ambiguity = "discard"
        if self.volume_on(host) in text:
            self.ledger.discarded(host.name, before | self.keys(host))
        return ""

    # ------------------------------------------------------------ the runbook

    def repair(self) -> None:
        """Protect the guest again with the documented commands. Keeps the running copy, else the one with most keys."""
        self.switch.fail(0)
        self._unplugged = ""
        for host in self.machines:
            host.plug("link", up=True)
        while self._read_only:
            host = self._read_only.pop()
            host.set_read_only(self.volume_on(host), read_only=False)
        for step in range(REPAIR_STEPS):
            for host in self.machines:
                self._restore_credentials(host)
                if step == REBOOT_AT and host.boot_name in self._tampered:
                    self.log(f"  {host.name}: reboot")
                    self.counts["repairs that needed a reboot"] += 1
                    host.power_off()
                self.power_on(host)
            self.undo = [(host, line) for host, line in self.undo if not self._undo(host, line)]
            if not (problem := self._repair_step()):
                return
            self.log(f"  {' '.join(problem.split())}")
            self.audit()
        raise ViolationError(f"not repairable: {problem}")

    def _undo(self, host: Machine, line: str) -> bool:
        """Run a line of `undo`. Returns False if the next step has to repeat it."""
        return self.call(host, *self.words(host, line))[0] in (0, NoSuchDomainError.exit_code)

    def _restore_credentials(self, host: Machine) -> None:
        """Restore a lost key or membership from a backup."""
        files = self._credentials[host]
        if any(not path.exists() or path.read_bytes() != content for path, content in files.items()):
            self.log(f"  {host.name}: credentials restored")
            host.power_off()
            for path, content in files.items():
                restore(path, content, in_place=False)

    @property
    def may_override(self) -> bool:
        return bool(self.ambiguity) or self.needs_consent

    def _require_ambiguity(self, refusal: str) -> None:
        """Check that a repair needs an override or a `discard` only after a risky operation."""
        if not self.may_override:
            raise ViolationError(f"needless intervention: {' '.join(refusal.split())}")

    def _by_keys(self) -> list[Machine]:
        """Return the hosts, the one with most acknowledged keys first."""
        return sorted(self.machines, key=lambda host: -len(self.keys(host) & self.ledger.acknowledged))

    def _boot_best(self) -> str:
        """Boot a guest that no agent manages, or follow the advice of the start gate. Returns what was wrong."""
        best, other = self._by_keys()
        refusals = []
        for host in (other, best):  # the start gate must refuse the older copy
            if (guest := self.boot(host)).code is None or self.running():
                return "the guest has just booted"
            if REBOOTING in guest.text() and wait(self.running, SERVE_LIMIT):
                return "the guest has just rebooted"
            refusals.append(guest.text())
        self._require_ambiguity(" ".join(refusals))
        for host, refusal in zip((other, best), refusals, strict=True):
            if REPLICA_ADVISED in refusal and not self.force(self.other(host), "failover"):
                return "the replica has just been chosen"
        if "`checkpointd disk accept" in refusals[-1]:
            if not (refusal := self.accept(best, refusals[-1])):
                return "the volume has just been accepted"
            refusals.append(refusal)
        if advice := OVERRIDE.search(refusals[-1]):
            refusal = self.force(best, advice[1])
            if "`checkpointd discard" not in refusal and (advice := OVERRIDE.search(refusal)):
                refusal = self.force(best, advice[1])
            if "`checkpointd discard" in refusal:
                self.discard(best)
        elif "`checkpointd discard" in refusals[-1]:
            self.discard(other)
        return f"the guest does not boot: {refusals[-1]}"

    def _destroy_one(self, processes: list[GuestProcess]) -> str:
        self.destroy(min(processes, key=lambda each: (not each.ask("info").get("paused"), len(self.keys(each.host)))))
        return "two copies run"

    def _verify(self, host: Machine) -> str:
        """Check a guest that is reported as protected. Returns what is wrong, or "", which completes the repair."""
        peer = self.other(host)
        self.audit()
        keys = self.keys(host) & self.ledger.acknowledged
        if not self.ambiguity and (stale := self._current - keys):
            raise ViolationError(f"stale guest: {host.name} runs it without {len(stale)} acknowledged keys")
        if not self.write(SETTLE):
            return "the guest is protected, and does not reply"
        if not self.compare_volumes():
            return "the guest is no longer protected"
        if self.mode == "colo":
            wait(lambda: self.is_comparing(peer), SETTLE / 2)
        self.audit()
        self._current, self.unclean = self.ledger.acknowledged & self.keys(host), {host.name}
        self.counts["repairs after routine operations only"] += not self.may_override and bool(keys)
        self.needs_consent = False
        if not any(each.boot_name in self._tampered for each in self.machines):
            self.ambiguity = ""
        self.ledger.repaired()
        return ""
