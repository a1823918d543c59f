"""One host of the lab: a QEMU process that runs Xen. Killing it simulates a power failure."""

from __future__ import annotations

import os
import re
import shlex
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import IO

from tests.support.lab import emulator, fence, image, requirements, switch
from tests.support.lab.detached import Process, Record
from tests.support.lab.paths import HOSTS, LINK_NET, ROOT, LabError, Place, Suite
from tests.support.lab.requirements import run

BOOT_LIMIT = 900.0  # s from power-on to a working `xl`; 40 s for one host when idle, 100 s for two on two cores
OFF_LIMIT = 300.0  # s for `poweroff`, including the shutdown of guests
COMMAND_LIMIT = 600.0  # s; a generous limit for commands under emulation
MONITOR_LIMIT = 30.0  # s for a response of QEMU's monitor
SNAPSHOT_LIMIT = 300.0  # s to write a snapshot of several hundred MiB
DISKS = ("system", "storage")  # for dom0, and an empty one for the volumes of guests
# Default processors per host. On a two-core machine, two hosts with two processors each mostly wait for spinlocks. With
# one each they boot twice as fast.
CPUS = 1
# dom0's scheduler weight; a guest has 256. They share one processor, and tests mostly wait for dom0. With a much higher
# weight, a guest takes seconds to suspend.
DOM0_WEIGHT = 512
# Xen needs svm and npt for PVH guests. Every real processor has the other features. (`max` crashes dom0's kernel.)
# No cx16: after cmpxchg16b, QEMU 7.2 may leave an operand in the flags, which crashes Linux (docs/design/lab.md).
CPU = "qemu64,-cx16,+svm,+npt,+ssse3,+sse4.1,+sse4.2,+popcnt,+aes,+pclmulqdq"
OLDER_CPU = "qemu64,level=0xb,-cx16,+svm,+npt,+ssse3,+sse4.1"  # it has fewer features, and fewer CPUID leaves
# In virtual time, an idle host's clock runs at this share of the wall clock's rate. A busy host's does about the same,
# so that waiting for the peer takes as long as the peer's work.
IDLE_RATE = 0.1
# The seconds of the wall clock in one second of a host; it also divides IDLE_RATE (docs/design/lab.md#a-slow-machine).
SLOWDOWN = float(os.environ.get("CHECKPOINTD_LAB_SLOWDOWN", "1"))
TRANSLATED = 256  # MiB for translated code; QEMU's default of 1 GiB is no faster
# For each `info` command of QEMU's monitor, the lines that are reported of a hung host.
EMULATOR_STATE = {"status": "", "registers": "^(RIP|CR0)=", "lapic": "^(Timer|ISR|IRR)", "pic": "IRR"}
GUEST_IDT = re.compile(r"IDT= +(?!ffff8[23])\w")  # outside Xen's address range (xen/arch/x86/include/asm/config.h)

XEN_LINE = "console=com1 com1=115200,8n1 loglvl=all guest_loglvl=all bootscrub=0"
# Without cx16, the slab allocator's fast path relies on `cli`, which does not mask a PV kernel's interrupts. Any debug
# option disables that path; red zones are the cheapest.
KERNEL_LINE = "rw console=hvc0 mitigations=off cryptomgr.notests net.ifnames=0 quiet slub_debug=Z"


@dataclass(frozen=True, slots=True, kw_only=True)
class HostConfig:
    """The settings of a host that only a reboot can change."""

    cpus: int = CPUS
    memory: int | None = None  # MiB; None: Suite.memory
    dom0_memory: int = 1024  # MiB
    pvh_dom0: bool = False
    xen_options: str = ""
    virtual_time: bool = False  # each instruction takes 1 ns of the host's clock (docs/design/lab.md)
    # Whether the host's clock runs at IDLE_RATE even without virtual time. A snapshot does not depend on that.
    slow_clock: bool = field(default=False, repr=False)
    cpu_model: str = field(default=CPU, repr=False)  # QEMU's -cpu; a snapshot needs the default

    @property
    def xen_line(self) -> str:
        """Xen's command line."""
        line = f"dom0_mem={self.dom0_memory}M,max:{self.dom0_memory}M {XEN_LINE} {self.xen_options}"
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
            raise LabError(f"unknown host {self.name!r}: the hosts are {', '.join(HOSTS)}")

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

    def power_on(self, suite: Suite, made: Path, config: HostConfig = DEFAULT_HOST, *options: str) -> None:
        """Start QEMU, without waiting for the boot. `made`: the suite's image directory. The host's disks persist
        until delete_disks(). `options`: further arguments of QEMU.
        """
        if self.record:
            raise LabError(f"host {self.name} is already on")
        last = Record.last(self.place.run, self.name)
        if last and last.facts["image"] != str(made):
            self.delete_disks()  # their backing image no longer exists
        if not self.disk("system").exists():
            self.create_disk("system", made / "dom0.img")
        if not self.disk("storage").exists():
            self.create_disk("storage")
        for suffix in ("serial", "monitor", "pid", "ssh", "incoming"):
            self._file(suffix).unlink(missing_ok=True)
        run(
            *_emulator(self.place, config),
            *("-daemonize", "-pidfile", self._file("pid"), "-nodefaults", "-display", "none", "-no-reboot"),
            *("-monitor", f"unix:{self._file('monitor')},server=on,wait=off", "-serial", f"file:{self.serial}"),
            *("-D", self._file("log")),
            *config.chipset,
            *("-cpu", config.cpu_model),
            *("-smp", str(config.cpus), "-m", str(config.memory or suite.memory)),
            *("-kernel", made / "xen.elf", "-append", config.xen_line),
            *("-initrd", f"{made / 'vmlinuz'} {KERNEL_LINE} systemd.hostname={self.name},{made / 'initrd.img'}"),
            *self._devices(),
            *options,
        )
        process = Process.of(int(self._file("pid").read_text()))
        facts = {"suite": suite.name, "image": str(made), "ssh_port": self._forwarded_port(), **asdict(config)}
        Record(self.name, process, facts).write(self.place.run)

    def _devices(self) -> Iterator[str]:
        """Yield QEMU's arguments for AHCI disks and e1000 cards. virtio does not work under a PV dom0."""
        yield from ("-device", "ahci,id=ahci")
        for port, name in enumerate(DISKS):
            # A flush reaches this machine's page cache, so the data survives the death of QEMU.
            yield from ("-drive", f"file={self.disk(name)},format=qcow2,if=none,id={name},cache=unsafe")
            yield from ("-device", f"ide-hd,drive={name},serial={name}-{self.name},bus=ahci.{port}")

        def card(name: str, backend: str, *, role: int, peer: int = 0) -> tuple[str, ...]:
            mac = f"52:54:00:{peer:02}:{role:02}:{HOSTS[self.name]:02}"  # dom0's lab-network decodes it
            return "-netdev", f"{backend},id={name}", "-device", f"e1000,netdev={name},mac={mac},romfile="

        def cable(here: Path, there: Path) -> str:
            """Either end may disappear and return. No frame is lost while both are up."""
            return f"dgram,local.type=unix,remote.type=unix,local.path={here},remote.path={there}"

        python = ("env", "-u", "LD_PRELOAD", f"PYTHONPATH={ROOT}", sys.executable)
        device = shlex.join([*python, "-m", fence.__name__, str(self.place.run)])
        yield from card("user", f"user,hostfwd=tcp:127.0.0.1:0-:22,guestfwd=tcp:{fence.ENDPOINT}-cmd:{device}", role=0)
        yield from card("wire", cable(*switch.port(self.place.run, self.name)), role=2)
        for peer in (Machine(self.place, name) for name in HOSTS if name != self.name):
            for link, role in (("link", 1), ("link2", 3)):
                ends = self._file(f"{link}-{peer.name}"), peer._file(f"{link}-{self.name}")
                yield from card(f"{link}-{peer.name}", cable(*ends), role=role, peer=HOSTS[peer.name])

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
                    f"xl sched-credit2 -d 0 -w {DOM0_WEIGHT} && systemctl is-active xen", timeout=120, check=False
                )
                if result.code == 0:
                    self.open_ssh()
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

    # -- disks and snapshots -----------------------------------------------------------------------------------------

    def disk(self, name: str) -> Path:
        """Return the file of one of DISKS."""
        return self._file(f"{name}.qcow2")

    def create_disk(self, name: str, backing: Path | None = None) -> None:
        """Create one of DISKS. It starts with the content of `backing`, which is never modified."""
        base = ("-F", "qcow2" if backing.suffix == ".qcow2" else "raw", "-b", str(backing)) if backing else ()
        run("qemu-img", "create", "-q", "-f", "qcow2", *base, self.disk(name), image.IMAGE_SIZE)

    def delete_disks(self) -> None:
        """Make the next power_on() start from the image."""
        if self.record:
            raise LabError(f"host {self.name} is on: its disks are in use")
        for path in (*map(self.disk, DISKS), self._file("json")):
            path.unlink(missing_ok=True)

    def pause(self) -> None:
        """Stop the host's processors and clocks, in Xen or dom0. QEMU cannot restore one that is in a guest."""
        self._close_ssh()
        self.monitor("stop")
        deadline = time.monotonic() + MONITOR_LIMIT
        while GUEST_IDT.search(self.monitor("info registers -a")) and time.monotonic() < deadline:
            self.monitor("cont")
            self.monitor("stop")

    def save(self, directory: Path) -> None:
        """Move the disks of a host that is paused or off to `directory`, with its memory. It is then off."""
        if self.record:
            self.monitor("migrate_set_parameter max-bandwidth 1T")
            self._file("outgoing").unlink(missing_ok=True)
            with socket.create_server(str(self._file("outgoing")), family=socket.AF_UNIX) as listener:
                listener.settimeout(MONITOR_LIMIT)
                self.monitor(f"migrate -d unix:{self._file('outgoing')}")
                with listener.accept()[0] as stream:
                    _zstd("--fast", "-o", directory / f"{self.name}.memory", stdin=stream)
            if "status: completed" not in (status := self.monitor("info migrate")):
                raise LabError(f"host {self.name} was not saved: {status}")
            self.pull_plug()
        for disk in map(self.disk, DISKS):
            if disk.exists():
                disk.rename(directory / disk.name)

    def restore(self, directory: Path, suite: Suite, made: Path, config: HostConfig) -> None:
        """Return to the state of save(), paused or off. `directory` is not modified, but must continue to exist."""
        self.delete_disks()
        for name in DISKS:
            if (saved := directory / self.disk(name).name).exists():
                self.create_disk(name, saved)
        if (memory := directory / f"{self.name}.memory").exists():
            self.power_on(suite, made, config, "-S", "-incoming", f"unix:{self._file('incoming')}")
            with socket.socket(socket.AF_UNIX) as stream:
                stream.connect(str(self._file("incoming")))
                _zstd("-dc", memory, stdout=stream)
            deadline = time.monotonic() + SNAPSHOT_LIMIT
            while "inmigrate" in self.monitor("info status", SNAPSHOT_LIMIT):
                if time.monotonic() > deadline:
                    raise LabError(f"host {self.name} was not restored. QEMU's log: {self._file('log').read_text()}")
                time.sleep(0.2)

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
            "ConnectTimeout=60",
            "-o",
            "ServerAliveInterval=15",
            "-o",
            "ServerAliveCountMax=40",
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

    def open_ssh(self) -> None:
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
        subprocess.run(command, stdin=null, stdout=null, stderr=null, timeout=COMMAND_LIMIT, check=False)

    def _require_on(self) -> Record:
        if not (record := self.record):
            tail = self.serial.read_text(errors="replace")[-2000:] if self.serial.exists() else ""
            raise LabError(f"host {self.name} is off; the end of its console:\n{tail}")
        return record


def _emulator(place: Place, config: HostConfig) -> list[str]:
    """Return the start of QEMU's command line. TCG behaves identically on every machine."""
    rate = (IDLE_RATE if config.virtual_time or config.slow_clock else 1) / SLOWDOWN
    clock = ["env", f"LD_PRELOAD={requirements.FAKETIME}", f"FAKETIME=+0 x{rate}"] if rate != 1 else []
    if not (program := emulator.patched(place)):
        sys.stderr.write("[lab] this build of QEMU cannot be patched, and may crash guests (docs/design/lab.md)\n")
    command = [*clock, str(program or emulator.PROGRAM), "-accel"]
    if config.virtual_time:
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
) -> list[Machine]:
    """Boot all hosts that are off in parallel, and wait until all are up. A running host keeps its image, even if it is
    outdated. `configs`: by host. The default one also accepts any running host.
    """
    requirements.install()
    machines = [Machine(place, name) for name in suites]
    for machine in machines:
        suite, config = suites[machine.name], (configs or {}).get(machine.name, DEFAULT_HOST)
        if not (record := machine.record):
            path = image.ensure(place, suite, log)
            log(f"host {machine.name}: {suite.name}, Xen {suite.xen}")
            machine.power_on(suite, path, config)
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


def _zstd(*arguments: str | Path, stdin: socket.socket | None = None, stdout: socket.socket | None = None) -> None:
    """Compress or decompress a snapshot. With an `exec:` address, QEMU would run zstd itself, and lose its errors."""
    result = subprocess.run(
        ["zstd", "-q", *arguments],
        stdin=stdin.fileno() if stdin else subprocess.DEVNULL,
        stdout=stdout.fileno() if stdout else subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        timeout=SNAPSHOT_LIMIT,
        check=False,
    )
    if result.returncode:
        raise LabError(f"zstd has exited with code {result.returncode}: {result.stderr}")


def down(place: Place) -> None:
    """Kill all hosts, and delete everything except the images and the snapshots."""
    for name in HOSTS:
        Machine(place, name).pull_plug()
    for path in place.run.iterdir():
        with suppress(OSError):
            os.unlink(path)
