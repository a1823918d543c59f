"""Hosts as namespaces. Each has a separate network, processes and directories, and two network links.

Run this module inside private namespaces (see BOX), because it creates the outer ends of the links there.
A fork server must be active: it starts the hosts' programs.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import uuid
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from checkpointd.daemon.registry import DaemonEntry
from deploy.demos.rig import Rig
from tests.support import ROOT
from tests.support.harness.prerequisites import failure_of, missing
from tests.support.harness.processes import TIMEOUT, send_signal, state_of, until
from tests.support.rigs.fork_server import in_namespaces_of

# Runs a command in new network, mount and PID namespaces, which are destroyed when it exits.
BOX = ("unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child")
WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")  # kills a command when the thread that has started it ends
# Sizes, as mount takes them, of a host's state file system and of the one for its guests' volumes. The first holds
# keys, ownership records, the host's history, and a journal and an undo log for each guest with a disk.
DISK, VOLUMES = "32m", "256m"
JOURNAL = "1MiB"  # holds one guest's writes twice over; a full sync is larger
BRIDGE, CLIENT_BRIDGE = "hosts", "clients"  # the switches of the links `link` and `users`
GATEWAY = "10.78.0.254"  # the address of this process on the clients' network
# A host's init process. It reaps orphans, and exits when the pipe from its creator is closed.
BOOT = """
mount -t tmpfs run /run && mkdir -p /var/lib/checkpointd && mount --bind "$1" /var/lib/checkpointd || exit
mkdir -p /var/lib/checkpointd/logs && mount --bind "$6" /var/lib/checkpointd/logs || exit
find "$5" -mindepth 2 -maxdepth 2 ! -name '*.disk' ! -name '*.disk.*' -exec rm -r {} + || exit
install -d -m 700 /run/checkpointd /run/checkpointd/embedded && mount --bind "$5" /run/checkpointd/embedded || exit
mount --bind "$2" /proc/sys/kernel/random/boot_id && echo mounted && read -r _ || exit
ip link set lo up && ip addr add "$3" dev link && ip link set dev link up || exit
ip addr add "$4" dev users && ip link set dev users up && ip route add default via "$7" && echo up && read -r _
"""
# A token bucket that no packet fits in, which cuts the link in one direction.
DROP_ALL = "rate 8bit burst 1 latency 1ms"


def run(*argv: str) -> None:
    subprocess.run(argv, check=True, stdout=subprocess.DEVNULL)


def parse_in_box(parser: argparse.ArgumentParser) -> argparse.Namespace:
    """Parse the arguments of this program. Outside BOX, run the program again inside, and exit with its exit code."""
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.inside:
        command = [*WITH_PARENT, *BOX, sys.executable, *sys.orig_argv[1:], "--inside"]
        path = os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
        sys.exit(subprocess.run(command, check=False, env={**os.environ, "PYTHONPATH": path}).returncode)
    return options


def unsupported_reason() -> str:
    """Return why this machine cannot create hosts, or "" if it can."""
    return failure_of(*BOX, "true") or missing("ip", "tc", "setpriv", "nsenter")


def _try(*argv: str) -> None:
    """Run a command that may fail, because a link can disappear with its host at any time."""
    subprocess.run(argv, check=False, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def is_gone(pid: int) -> bool:
    """Return whether the process has exited, reaped or not."""
    return state_of(pid) in ("", "Z", "X")


class Machine(Rig):
    """A host. Only its state (`directory`/state) and its guests' volumes (`directory`/volumes) survive a power cut."""

    command_limit = TIMEOUT

    def __init__(self, name: str, number: int, directory: Path, *, disk: str = DISK) -> None:
        """`disk`: the size of its state file system."""
        super().__init__(directory / name)
        self.number = number
        self.link = f"10.77.0.{number}"  # its address on the replication link
        self.client_address = f"10.78.0.{number}"  # its address for the guests' clients
        self.boot_id = ""
        self.boots = 0
        # Unlike a plain Rig, it has the default directories and options.
        self.environment = {key: value for key, value in os.environ.items() if not key.startswith("CHECKPOINTD_")}
        self.environment |= {"CHECKPOINTD_DISK_JOURNAL": JOURNAL, "PYTHONUNBUFFERED": "1"}
        self._power: subprocess.Popen[bytes] | None = None
        self._init = 0
        self.volumes = self.directory / "volumes"
        for path, size in ((self.state_dir, disk), (self.volumes, VOLUMES)):
            path.mkdir(mode=0o700, exist_ok=True)
            run("mount", "-t", "tmpfs", "-o", f"size={size},mode=700", "disk", str(path))

    def resize_volumes(self, size: str) -> None:
        """Give the file system of the guests' volumes another size than VOLUMES."""
        run("mount", "-o", f"remount,size={size}", str(self.volumes))

    # ------------------------------------------------------------ power

    @property
    def on(self) -> bool:
        return bool(self._init) and not is_gone(self._init)

    @property
    def boot_name(self) -> str:
        """The name of the current boot."""
        return f"{self.name}.{self.boots}"

    def boot(self) -> None:
        """Power the host on. It must be off."""
        assert not self.on, f"{self.name} is on"
        self._clean_up()
        self.boots += 1
        self.boot_id = str(uuid.uuid4())
        identity = self.directory / "boot_id"
        identity.write_text(self.boot_id + "\n")
        self._power = subprocess.Popen(
            [
                *BOX,
                *("bash", "-c", BOOT, "init", str(self.state_dir), str(identity)),
                *(f"{self.link}/24", f"{self.client_address}/24", str(self.volumes), str(self.directory / "logs")),
                GATEWAY,
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,  # unshare prints an error at each power cut
            start_new_session=True,
        )
        self._expect("mounted")
        self._init = int(Path(f"/proc/{self._power.pid}/task/{self._power.pid}/children").read_text())
        self.run_dir = Path(f"/proc/{self._init}/root/run/checkpointd")
        for port, inside in enumerate(("link", "users")):
            interface = self.interface(inside)
            mac = f"02:00:00:00:{self.number:02x}:{port:02x}"  # stable across boots, so that ARP caches stay valid
            peer = ("peer", "name", inside, "address", mac, "netns", str(self._init))
            run("ip", "link", "add", interface, "type", "veth", *peer)
            run("ip", "link", "set", interface, "up")
        run("ip", "link", "set", self.interface("link"), "master", BRIDGE)
        run("ip", "link", "set", self.interface("users"), "master", CLIENT_BRIDGE)
        # Without ARP, no request is queued while the host is unreachable.
        run("ip", "neigh", "replace", self.client_address, "dev", CLIENT_BRIDGE, "lladdr", mac, "nud", "permanent")
        assert self._power.stdin is not None
        self._power.stdin.write(b"\n")
        self._power.stdin.flush()
        self._expect("up")

    def _expect(self, word: str) -> None:
        assert self._power is not None
        assert self._power.stdout is not None
        line = self._power.stdout.readline().decode().strip()
        assert line == word, f"{self.name} does not boot: {line!r} instead of {word!r}"

    def power_off(self) -> None:
        """Cut the host's power, and wait until all its processes have exited. Idempotent and thread-safe."""
        if self._init:
            send_signal(self._init)
            until(self._is_off, f"the power-off of {self.name}")

    def _is_off(self) -> bool:
        """Return whether its init process has exited, which is the last to do so."""
        for program in list(self.daemons):
            program.process.poll()  # init exits only after they have been reaped
        return is_gone(self._init)

    def _clean_up(self) -> None:
        power, self._power, self._init = self._power, None, 0
        if power is None:
            return
        power.communicate()
        for program in self.daemons:
            program.close()
        self.daemons.clear()
        for kind in ("link", "users"):
            _try("ip", "link", "del", self.interface(kind))

    def close(self) -> None:
        self.power_off()
        self._clean_up()
        run("umount", str(self.state_dir), str(self.volumes))

    # ------------------------------------------------------------ processes

    def _spawn(self, arguments: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
        """The PID is that in the outer namespace. If the host is off, the process exits at once."""
        with suppress(OSError), in_namespaces_of(self._init):
            return super()._spawn(arguments, cwd="/", **options)
        until(self._is_off, f"the power-off of {self.name}, on which a process cannot start")
        return subprocess.Popen(["sh", "-c", "kill -KILL $$"])

    def tracebacks(self) -> list[str]:
        """Return the exception line of each traceback in this host's logs, with the log's name."""
        found = []
        for log in sorted((self.directory / "logs").iterdir()):
            for text in log.read_text(errors="replace").split("Traceback (most recent call last)")[1:]:
                error = next((line for line in text.splitlines()[1:] if line and line[0] != " "), "")
                found.append(f"{self.name}: {log.name}: {error}")
        return found

    def pids(self) -> Iterator[tuple[int, int]]:
        """Yield the outer and inner PID of each process of this host, except init and zombies."""
        try:
            space = os.stat(f"/proc/{self._init}/ns/pid").st_ino
        except OSError:
            return  # it is off
        for path in Path("/proc").glob("[0-9]*"):
            pid = int(path.name)
            with suppress(OSError):
                if os.stat(path / "ns" / "pid").st_ino == space and pid != self._init and not is_gone(pid):
                    text = (path / "status").read_text()
                    inner = next(line for line in text.splitlines() if line.startswith("NSpid:")).split()[-1]
                    yield pid, int(inner)

    def signal_all(self, number: int) -> None:
        for pid, _ in list(self.pids()):
            send_signal(pid, number)

    def secondary_states(self) -> dict[str, str]:
        """Return the secondary's state for each guest by UUID, or {} if no secondary responds."""
        return {domain["uuid"]: domain["state"] for domain in self.status("secondary").get("domains", ())}

    def entries(self, role: str) -> list[DaemonEntry]:
        """Return the daemons' entries with the outer paths of their sockets. Those of killed daemons are included."""
        found = []
        for path in self.files(f"run/checkpointd/daemons/{role}-*.json"):
            with suppress(OSError, ValueError):
                fields = json.loads(path.read_text())
                del fields["schema"]
                fields["control_socket"] = str(path.with_name(Path(fields["control_socket"]).name))
                found.append(DaemonEntry(**fields))
        return found

    def files(self, pattern: str) -> list[Path]:
        """Return the matching files of this host as outer paths; none if it is powered off meanwhile."""
        with suppress(OSError):
            return list(Path(f"/proc/{self._init}/root").glob(pattern))
        return []

    def remove_disk(self, uuid: str) -> None:
        """Remove the volume and the disk state of a lost guest."""
        for path in (*self.volumes.glob(f"*/{uuid}.*"), *self.state_dir.glob(f"embedded/*/disks/{uuid}.*")):
            path.unlink(missing_ok=True)

    def set_read_only(self, path: str, *, read_only: bool) -> None:
        """Let new attempts to open a file of this host for writing fail, at most until its next boot."""
        _try(*self.mount_prefix, "umount", "--lazy", path)
        if read_only:
            _try(*self.mount_prefix, "mount", "--bind", "-o", "ro", path, path)

    def fill_disk(self, *, full: bool) -> None:
        ballast = self.state_dir / "ballast"
        ballast.unlink(missing_ok=True)
        if full:
            with suppress(OSError), ballast.open("wb", buffering=0) as file:
                while file.write(bytes(4096)):
                    pass

    # ------------------------------------------------------------ links

    def interface(self, kind: str) -> str:
        """Return the name of the outer interface of a link: `link` or `users`."""
        return f"{kind}{self.number}"

    @property
    def network_prefix(self) -> tuple[str, ...]:
        """The words that run a command in this host's network namespace."""
        return ("nsenter", "-t", str(self._init), "-n")

    @property
    def mount_prefix(self) -> tuple[str, ...]:
        """The words that run a command with this host's mounts."""
        return ("nsenter", "-t", str(self._init), "-m", "-p")

    def plug(self, kind: str, *, up: bool) -> None:
        _try("ip", "link", "set", self.interface(kind), "up" if up else "down")

    def shape(self, kind: str, bucket: str) -> None:
        """Pass all packets to this host through a token bucket; "" removes it."""
        where = ("dev", self.interface(kind), "root")
        _try("tc", "qdisc", "del", *where)
        if bucket:
            _try("tc", "qdisc", "add", *where, "tbf", *bucket.split())


def create_bridge() -> None:
    """Create the bridges that connect all hosts."""
    run("ip", "link", "set", "lo", "up")
    for bridge in (BRIDGE, CLIENT_BRIDGE):
        # Without a fixed address, a bridge takes that of a port.
        run("ip", "link", "add", bridge, "address", "02:00:00:00:00:fe", "up", "type", "bridge")
    run("ip", "addr", "add", f"{GATEWAY}/24", "dev", CLIENT_BRIDGE)
