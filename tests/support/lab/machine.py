"""One host of the lab: a QEMU process that runs Xen. Killing it simulates a power failure."""

from __future__ import annotations

import os
import re
import shlex
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import IO

from tests.support.lab import emulator, fence, image, requirements, switch
from tests.support.lab.detached import WAIT_LIMIT, Process, Record
from tests.support.lab.paths import HOSTS, LINK_NET, SECOND_LINK_NET, LabError, Place, Suite
from tests.support.lab.requirements import run

BOOT_LIMIT = 900.0  # s from power-on to a working `xl`; 40 s for one host when idle, 100 s for two on two cores
OFF_LIMIT = 300.0  # s for `poweroff`, including the shutdown of guests
COMMAND_LIMIT = 600.0  # s; a generous limit for commands under emulation
MONITOR_LIMIT = 30.0  # s for a response of QEMU's monitor
SNAPSHOT_LIMIT = 300.0  # s to write a snapshot of several hundred MiB
SNAPSHOT = "ready"  # the snapshot's name in QEMU
# Default processors per host. On a two-core machine, two hosts with two processors each mostly wait for spinlocks. With
# one each they boot twice as fast.
CPUS = 1
# dom0's scheduler weight; a guest has 256. They share one processor, and tests mostly wait for dom0. With a much higher
# weight, a guest takes seconds to suspend.
DOM0_WEIGHT = 512
# Xen needs svm and npt for PVH guests. Every real processor has the other features. (`max` crashes dom0's kernel.)
# No cx16: after cmpxchg16b, QEMU 7.2 may leave an operand in the flags, which crashes Linux (docs/design/lab.md).
CPU = "qemu64,-cx16,+svm,+npt,+ssse3,+sse4.1,+sse4.2,+popcnt,+aes,+pclmulqdq"
EXTRA_CPU_VARIABLE = "CHECKPOINTD_LAB_CPU"  # environment variable with additional CPU features (docs/design/lab.md)
# In virtual time, an idle host's clock runs at this share of the wall clock's rate. A busy host's does about the same,
# so that waiting for the peer takes as long as the peer's work.
IDLE_RATE = 0.1
# The seconds of the wall clock in one second of a host; it also divides IDLE_RATE (docs/design/lab.md#a-slow-machine).
SLOWDOWN = float(os.environ.get("CHECKPOINTD_LAB_SLOWDOWN", "1"))
TRANSLATED = 256  # MiB for translated code; QEMU's default of 1 GiB is no faster
# For each `info` command of QEMU's monitor, the lines that are reported of a hung host.
EMULATOR_STATE = {"status": "", "registers": "^(RIP|CR0)=", "lapic": "^(Timer|ISR|IRR)", "pic": "IRR"}

XEN_LINE = "console=com1 com1=115200,8n1 loglvl=all guest_loglvl=all"
# Without cx16, the slab allocator's fast path relies on `cli`, which does not mask a PV kernel's interrupts. Any debug
# option disables that path; red zones are the cheapest.
KERNEL_LINE = "root=/dev/sda rw console=hvc0 mitigations=off quiet slub_debug=Z"


@dataclass(frozen=True, slots=True, kw_only=True)
class HostConfig:
    """The settings of a host that only a reboot can change."""

    cpus: int = CPUS
    memory: int | None = None  # MiB; None: Suite.memory
    dom0_memory: int = 1024  # MiB
    pvh_dom0: bool = False
    virtual_time: bool = False  # each instruction takes 1 ns of the host's clock (docs/design/lab.md)

    @property
    def xen_line(self) -> str:
        """Xen's command line."""
        line = f"dom0_mem={self.dom0_memory}M,max:{self.dom0_memory}M {XEN_LINE}"
        return f"dom0=pvh iommu=no-sharept {line}" if self.pvh_dom0 else line

    @property
    def chipset(self) -> list[str]:
        """QEMU's arguments for the chipset. A PVH dom0 needs an IOMMU."""
        return ["-machine", "q35", "-device", "intel-iommu,intremap=off,aw-bits=48"] if self.pvh_dom0 else []


DEFAULT_HOST = HostConfig()


@dataclass(frozen=True, slots=True)
class Result:
    code: int
    out: str
    err: str


@dataclass(frozen=True, slots=True)
class Machine:
    place: Place
    name: str

    def __post_init__(self) -> None:
        if self.name not in HOSTS:
            raise LabError(f"unknown host {self.name!r}: the hosts are {' and '.join(HOSTS)}")

    @property
    def address(self) -> str:
        """The host's address on the replication link."""
        return f"{LINK_NET}.{HOSTS[self.name]}"

    @property
    def record(self) -> Record | None:
        return Record.read(self.place.run, self.name)

    @property
    def serial(self) -> Path:
        """The log of Xen and of dom0's kernel."""
        return self._file("serial")

    def _file(self, suffix: str) -> Path:
        return self.place.run / f"{self.name}.{suffix}"

    # -- power -------------------------------------------------------------------------------------------------------

    @property
    def image_directory(self) -> Path:
        """The directory of the image from which the running host has booted."""
        record = self.record
        assert record, self.name
        return Path(record.facts["image"])

    def power_on(
        self,
        suite: Suite,
        made: Path,
        config: HostConfig = DEFAULT_HOST,
        *,
        from_snapshot: bool = False,
        devices: Sequence[str] = (),
    ) -> None:
        """Start QEMU, without waiting for the boot. `made`: the suite's image directory. The host's disk persists
        until delete_disk(). `from_snapshot`: restore the disk and memory of take_snapshot(). `devices`: further
        arguments of QEMU.
        """
        if self.record:
            raise LabError(f"host {self.name} is already on")
        last = Record.last(self.place.run, self.name)
        if last and last.facts["image"] != str(made):
            self.delete_disk()  # its backing image no longer exists
            last = None
        from_snapshot = from_snapshot and last is not None and asdict(config).items() <= last.facts.items()
        fence_port = fence.ensure(self.place)
        disk = self._file("qcow2")
        if not disk.exists():
            run("qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b", made / "dom0.img", disk)
        for suffix in ("serial", "monitor", "pid"):
            self._file(suffix).unlink(missing_ok=True)
        run(
            *_emulator(self.place, virtual_time=config.virtual_time),
            *self._qemu_arguments(suite, made, disk, fence_port, config),
            *devices,
            *(["-loadvm", SNAPSHOT] if from_snapshot else []),
        )
        process = Process.of(int(self._file("pid").read_text()))
        facts = {
            "suite": suite.name,
            "image": str(made),
            "ssh_port": self._forwarded_port(),
            "kept": from_snapshot,
            **asdict(config),
        }
        Record(self.name, process, facts).write(self.place.run)

    def _qemu_arguments(self, suite: Suite, made: Path, disk: Path, fence_port: int, config: HostConfig) -> list[str]:
        number = HOSTS[self.name]
        (peer,) = (name for name in HOSTS if name != self.name)
        line = f"{KERNEL_LINE} lab_name={self.name} lab_address={self.address} lab_fence={fence_port}"
        # A datagram link: either end may disappear and return. It loses nothing while both are up.
        ends = f"local.path={self._file('link')},remote.path={Machine(self.place, peer)._file('link')}"
        wire_here, wire_there = switch.port(self.place.run, self.name)
        return [
            "-daemonize",
            "-pidfile",
            str(self._file("pid")),
            *config.chipset,
            "-cpu",
            ",".join(filter(None, (CPU, os.environ.get(EXTRA_CPU_VARIABLE)))),
            "-smp",
            str(config.cpus),
            "-m",
            str(config.memory or suite.memory),
            "-nodefaults",
            "-display",
            "none",
            "-no-reboot",
            "-kernel",
            str(made / "xen.elf"),
            "-append",
            config.xen_line,
            "-initrd",
            f"{made / 'vmlinuz'} {line},{made / 'initrd.img'}",
            # AHCI and e1000, because virtio does not work under a PV dom0. With writeback, synced data survives a power
            # cut.
            "-drive",
            f"file={disk},format=qcow2,if=none,id=disk,cache=writeback",
            "-device",
            "ahci,id=ahci",
            "-device",
            "ide-hd,drive=disk,bus=ahci.0",
            "-netdev",
            "user,id=user,hostfwd=tcp:127.0.0.1:0-:22",
            "-device",
            f"e1000,netdev=user,mac=52:54:00:00:00:{number:02x}",
            "-netdev",
            f"dgram,id=link,local.type=unix,remote.type=unix,{ends}",
            "-device",
            f"e1000,netdev=link,mac=52:54:00:00:01:{number:02x}",
            "-netdev",
            f"dgram,id=wire,local.type=unix,remote.type=unix,local.path={wire_here},remote.path={wire_there}",
            "-device",
            f"e1000,netdev=wire,mac=52:54:00:00:02:{number:02x}",
            "-monitor",
            f"unix:{self._file('monitor')},server=on,wait=off",
            "-serial",
            f"file:{self.serial}",
        ]

    def second_link_devices(self) -> list[str]:
        """Return the `devices` of power_on() for a second replication link."""
        (peer,) = (Machine(self.place, name) for name in HOSTS if name != self.name)
        ends = f"local.path={self._file('link2')},remote.path={peer._file('link2')}"
        card = f"e1000,netdev=link2,mac=52:54:00:00:03:{HOSTS[self.name]:02x}"
        return ["-netdev", f"dgram,id=link2,local.type=unix,remote.type=unix,{ends}", "-device", card]

    def configure_second_link(self) -> str:
        """Give the host an address on that link until its next boot, and return the address."""
        address = f"{SECOND_LINK_NET}.{HOSTS[self.name]}"
        card = self.ssh("grep -l ^52:54:00:00:03: /sys/class/net/*/address").out.split("/")[-2]
        self.ssh(f"ip link set {card} up && ip addr add {address}/24 dev {card}")
        return address

    def _forwarded_port(self) -> int:
        """Return the local port that QEMU has chosen to forward to ssh."""
        found = re.search(r"HOST_FORWARD\]\s+\S+\s+127\.0\.0\.1\s+(\d+)\s+\S+\s+22\b", self.monitor("info usernet"))
        if not found:
            raise LabError(f"host {self.name}: QEMU forwards no port to ssh")
        return int(found[1])

    def monitor(self, command: str, limit: float = MONITOR_LIMIT) -> str:
        """Run a command in QEMU's monitor, and return its output without the echo."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
            connection.settimeout(limit)
            connection.connect(str(self._file("monitor")))
            _until_prompt(connection)
            connection.sendall(f"{command}\n".encode())
            _echo, *lines, _prompt = _until_prompt(connection).replace("\r", "").split("\n")
            return "\n".join(lines)

    def emulator_state(self) -> str:
        """Return two samples of the processor and the interrupt controllers. They distinguish a loop in Xen or dom0
        from a lost interrupt, a failed network, and a stopped or hung QEMU.
        """
        lines = []
        try:
            for _ in range(2):
                for subject, pattern in EMULATOR_STATE.items():
                    lines += [line for line in self.monitor(f"info {subject}").splitlines() if re.search(pattern, line)]
                time.sleep(1)
        except (OSError, LabError) as error:
            lines.append(f"QEMU's monitor does not respond: {error}")
        return "\n".join(lines)

    def responds(self, limit: float) -> bool:
        """Whether dom0 runs a command within `limit` seconds."""
        with suppress(LabError, subprocess.TimeoutExpired):
            self.ssh("true", timeout=limit)
            return True
        return False

    def wait_up(self, limit: float = BOOT_LIMIT) -> None:
        """Wait until ssh and the toolstack work."""
        deadline = time.monotonic() + limit
        output = "no output"
        while time.monotonic() < deadline:
            self._require_on()
            with suppress(subprocess.TimeoutExpired):
                result = self.ssh(
                    f"xl sched-credit2 -d 0 -w {DOM0_WEIGHT} && systemctl is-active xen", timeout=30, check=False
                )
                if result.code == 0:
                    self._open_ssh()
                    if self._require_on().facts.get("kept"):  # its clock has stopped since the snapshot
                        self.ssh(f"date -s @{time.time():.0f}")
                    return
                output = (result.err or result.out).strip()
            time.sleep(1)
        raise LabError(f"host {self.name} is not up after {limit:.0f} s ({output}); its console: {self.serial}")

    def power_off(self, limit: float = OFF_LIMIT) -> None:
        """Shut the host down cleanly."""
        if record := self.record:
            self.ssh("systemctl poweroff", check=False)
            self._close_ssh()
            record.process.wait(limit)

    def pull_plug(self) -> None:
        """Simulate a power failure, and wait until QEMU has exited."""
        if record := self.record:
            record.process.kill()
        self._close_ssh()

    def delete_disk(self) -> None:
        """Delete the host's disk and snapshot. The next power_on() starts from the image."""
        if self.record:
            raise LabError(f"host {self.name} is on: its disk is in use")
        for suffix in ("qcow2", "json", "serial", "monitor", "pid", "link", "kept"):
            self._file(suffix).unlink(missing_ok=True)

    # -- snapshots ----------------------------------------------------------------------------------------------------

    @property
    def has_snapshot(self) -> bool:
        """Whether a snapshot exists."""
        return self._file("kept").exists()

    def take_snapshot(self) -> None:
        """Save disk and memory, so that power_on() can skip a boot of several minutes."""
        if self.has_snapshot:
            return
        self._close_ssh()  # the snapshot must not contain an open ssh connection
        if output := self.monitor(f"savevm {SNAPSHOT}", SNAPSHOT_LIMIT):
            raise LabError(f"host {self.name}: savevm: {output}")
        self._file("kept").touch()
        self._open_ssh()

    def discard_snapshot(self) -> None:
        """Mark the snapshot as outdated."""
        self._file("kept").unlink(missing_ok=True)

    # -- ssh ---------------------------------------------------------------------------------------------------------

    def ssh_command(self, *options: str) -> list[str]:
        """Return the ssh command. All sessions share one connection, because a handshake takes seconds."""
        record = self._require_on()
        return [
            "ssh",
            "-q",
            "-i",
            str(self.place.identity),
            "-p",
            str(record.facts["ssh_port"]),
            "-o",
            "StrictHostKeyChecking=no",
            "-o",
            "UserKnownHostsFile=/dev/null",
            "-o",
            "BatchMode=yes",
            "-o",
            "ConnectTimeout=20",
            "-o",
            "ServerAliveInterval=15",
            "-o",
            "ServerAliveCountMax=8",
            "-o",
            f"ControlPath={self._file('ssh')}",
            *options,
            "root@127.0.0.1",
        ]

    def ssh(
        self, command: str, *, timeout: float = COMMAND_LIMIT, check: bool = True, stdin: IO[bytes] | None = None
    ) -> Result:
        """Run `command` in dom0's shell. With `check`, raise LabError if it fails."""
        done = subprocess.run(
            [*self.ssh_command(), command],
            stdin=stdin or subprocess.DEVNULL,
            capture_output=True,
            timeout=timeout,
            check=False,
        )
        result = Result(done.returncode, done.stdout.decode(errors="replace"), done.stderr.decode(errors="replace"))
        if check and result.code:
            raise LabError(f"host {self.name}: {command}: exit code {result.code}\n{result.out}{result.err}")
        return result

    def put(self, into: str, *paths: Path) -> None:
        """Copy files and directories into a directory of dom0."""
        arguments = [word for path in paths for word in ("-C", str(path.parent), path.name)]
        with subprocess.Popen(
            ["tar", "c", "--exclude=__pycache__", "--owner=0", "--group=0", *arguments], stdout=subprocess.PIPE
        ) as tar:
            assert tar.stdout is not None
            self.ssh(f"mkdir -p {shlex.quote(into)} && tar x -C {shlex.quote(into)}", stdin=tar.stdout)
        if tar.returncode:
            raise LabError(f"tar of {paths} failed")

    def _open_ssh(self) -> None:
        """Open the shared ssh connection. Its process exits when the host does."""
        if not self._file("ssh").exists():
            self._quietly(*self.ssh_command("-o", "ControlMaster=yes", "-N", "-f"))

    def _close_ssh(self) -> None:
        """Close the shared connection, which would hang after the host is off."""
        self._quietly("ssh", "-q", "-o", f"ControlPath={self._file('ssh')}", "-O", "exit", "root@127.0.0.1")
        self._file("ssh").unlink(missing_ok=True)

    @staticmethod
    def _quietly(*command: str) -> None:
        null = subprocess.DEVNULL
        subprocess.run(command, stdin=null, stdout=null, stderr=null, timeout=WAIT_LIMIT, check=False)

    def _require_on(self) -> Record:
        if not (record := self.record):
            tail = self.serial.read_text(errors="replace")[-2000:] if self.serial.exists() else ""
            raise LabError(f"host {self.name} is off; the end of its console:\n{tail}")
        return record


def _emulator(place: Place, *, virtual_time: bool) -> list[str]:
    """Return the start of QEMU's command line. TCG behaves identically on every machine."""
    rate = (IDLE_RATE if virtual_time else 1) / SLOWDOWN
    clock = ["env", f"LD_PRELOAD={requirements.FAKETIME}", f"FAKETIME=+0 x{rate}"] if rate != 1 else []
    if not (program := emulator.patched(place)):
        sys.stderr.write("[lab] this build of QEMU cannot be patched, and may crash guests (docs/design/lab.md)\n")
    command = [*clock, str(program or emulator.PROGRAM), "-accel"]
    if virtual_time:
        return [*command, f"tcg,thread=single,tb-size={TRANSLATED}", "-icount", "shift=0,sleep=on"]
    return [*command, f"tcg,thread=multi,tb-size={TRANSLATED}"]


def _until_prompt(connection: socket.socket) -> str:
    output = b""
    while not output.endswith(b"(qemu) "):
        if not (more := connection.recv(65536)):
            raise LabError("QEMU's monitor closed its socket")
        output += more
    return output.decode(errors="replace")


def boot(
    place: Place,
    suites: Mapping[str, Suite],
    log: Callable[[str], None],
    limit: float = BOOT_LIMIT,
    *,
    configs: Mapping[str, HostConfig] | None = None,
    from_snapshot: bool = False,
) -> list[Machine]:
    """Boot all hosts that are off in parallel, and wait until all are up. A running host keeps its image, even if it is
    outdated. `configs`: by host. The default one also accepts any running host. `from_snapshot`: restore the hosts that
    have a snapshot.
    """
    requirements.install()
    machines = [Machine(place, name) for name in suites]
    for machine in machines:
        suite, config = suites[machine.name], (configs or {}).get(machine.name, DEFAULT_HOST)
        if not (record := machine.record):
            path = image.ensure(place, suite, log)
            log(f"host {machine.name}: {suite.name}, Xen {suite.xen}")
            restore = from_snapshot and machine.has_snapshot
            machine.power_on(suite, path, config, from_snapshot=restore)
        elif record.facts["suite"] != suite.name:
            raise LabError(f"host {machine.name} runs {record.facts['suite']}. Run `deploy/lab down`.")
        elif config != DEFAULT_HOST and not asdict(config).items() <= record.facts.items():
            raise LabError(f"host {machine.name} was not booted with {config}. Run `deploy/lab down`.")
    deadline = time.monotonic() + limit
    for machine in machines:
        machine.wait_up(deadline - time.monotonic())
    return machines


def suite_of(machine: Machine) -> str:
    """Return the Debian suite that a machine runs, or last ran."""
    record = Record.last(machine.place.run, machine.name)
    assert record, machine.name
    return str(record.facts["suite"])


def down(place: Place) -> None:
    """Kill all hosts and the fence server, and delete everything except the images."""
    for name in HOSTS:
        machine = Machine(place, name)
        machine.pull_plug()
        machine.delete_disk()
    if record := Record.read(place.run, fence.NAME):
        record.process.kill()
    for path in place.run.iterdir():
        with suppress(OSError):
            os.unlink(path)
