"""checkpointd diagnose: pack all that a bug report needs into one archive, without secrets."""

from __future__ import annotations

import io
import json
import os
import platform
import re
import shlex
import shutil
import socket
import subprocess
import sys
import tarfile
import time
import tomllib
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from checkpointd import __version__
from checkpointd.cli import arguments
from checkpointd.daemon import client as fleet
from checkpointd.daemon import history, paths, registry
from checkpointd.daemon.units import format_size
from checkpointd.util.proc import is_trusted

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Iterable, Iterator

DESCRIPTION = """\
Pack what a bug report needs into one archive: versions, configuration, status, history, logs, and what the kernel and
Xen say. The command also works when no daemon runs. It changes nothing, and sends nothing.

The archive has no keys, no passwords, and nothing of what guests have in memory or on disks. It has names and
addresses of hosts and guests."""

ANSWER_TIME: Final = 10.0  # s for each program that is asked, because xl and device-mapper may hang on a sick host
LARGEST: Final = 32 << 20  # bytes of one program's answer; of a longer one the end is kept
LOGS_SINCE: Final = "-2days"  # for journalctl; whoever reports a fault does so within a weekend
HIDDEN: Final = "***"
SHORTEST: Final = 4  # characters; shorter words of a command, such as -H, are no secrets and stand everywhere
UNIT: Final = "Id,ActiveState,SubState,StateChangeTimestamp,Result,ExecMainStatus,NRestarts,DropInPaths"

# Lines of the kernel's log that tell of guests, their disks and networks, and of a host in trouble.
KERNEL: Final = re.compile(
    r"xen|vif|vbd|netback|blkback|nbd|device-mapper|\bdm-|\bloop\d|\btap\w*\d|checkpointd|i/o error|out of memory|oom"
    r"|killed process|hung|blocked for|lockup|stall|segfault|call trace|\bBUG\b|mce:",
    re.IGNORECASE,
)
# The nodes of a guest's disks and networks in xenstore that are wanted. Others may hold a password of their storage.
NODES: Final = re.compile(
    r"/(state|online|mode|type|device-type|frontend|hotplug-status|hotplug-error|feature-\w[\w-]*|max-ring-page-order"
    r"|multi-queue-max-queues|physical-device(-path)?|vifname|script) = "
)
# Small records in the state directory that say who may run which guest.
RECORDS: Final = ("guests/*.json", "embedded/*/guests/*.json")

# The names of options whose values are commands, however they are written.
_IS_COMMAND: Final = re.compile(r".*[-_](command|check)", re.IGNORECASE)
_LABELLED: Final = re.compile(
    r"((?:pass(?:word|wd|phrase)?|secret|token|credentials?)[\"']?(?:\s*[=:]\s*|\s+))(\"[^\"]*\"|'[^']*'|\S+)",
    re.IGNORECASE,
)
_IN_ADDRESS: Final = re.compile(r"(?<=://)[^/\s@]+(?=@)")  # USER:PASSWORD
_BYTES: Final = re.compile(
    r"\bb(['\"])(?:\\.|(?!\1).)*(?:\1|$)", re.MULTILINE
)  # as Python shows them: a guest's memory


class Secrets:
    """Knows the secrets of this host, and takes them out of any text."""

    def __init__(self) -> None:
        self._known: set[str] = set()

    def add(self, *words: str) -> None:
        self._known.update(word for word in words if len(word) >= SHORTEST)

    def add_command(self, command: str) -> str:
        """Note what an operator's command gets, such as a power switch's password. Return the command without that."""
        try:
            words = shlex.split(command)
        except ValueError:
            words = command.split()
        for word in words[1:]:
            # Also NAME=SECRET, and -pSECRET.
            self.add(word, word.partition("=")[2], word[2:] if re.match("-[^-]", word) else "")
        return " ".join([*words[:1], HIDDEN * (len(words) > 1)]).strip()

    def without(self, text: str) -> str:
        """Return `text` without what is known, and without all that looks like a secret or like memory."""
        for word in sorted(self._known, key=len, reverse=True):
            text = re.sub(rf"(?<!\w){re.escape(word)}(?!\w)", HIDDEN, text)
        return _BYTES.sub("<bytes>", _IN_ADDRESS.sub(HIDDEN, _LABELLED.sub(rf"\1{HIDDEN}", text)))


@dataclass(frozen=True, slots=True)
class Host:
    """Where the daemons of this host have their files."""

    run_dir: Path
    state_dir: Path
    config: Path
    secrets: Secrets


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--output", type=Path, metavar="FILE", help="the archive to write (default: a new one in this directory)"
    )
    parser.add_argument(
        "--config",
        type=Path,
        metavar="FILE",
        help="the file with the daemons' options (default: /etc/checkpointd.toml)",
    )
    arguments.add_run_dir(parser)
    arguments.add_state_dir(parser)


def run(args: argparse.Namespace) -> int:
    name = f"checkpointd-{socket.gethostname()}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
    path = args.output or Path(f"{name}.tar.gz")
    host = Host(args.run_dir, args.state_dir, args.config or paths.config_file() or paths.CONFIG_FILE, Secrets())
    learn(host)
    # Only this user may read the archive: it tells much about the host.
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with open(descriptor, "wb") as file, tarfile.open(fileobj=file, mode="w:gz") as archive:
        for part, (_, collect) in PARTS.items():
            _pack(archive, f"{name}/{part}", host.secrets.without(_told(collect, host)))
    print(f"{path.absolute()} ({format_size(-(-path.stat().st_size >> 10) << 10)}) has")
    for part, (what, _) in PARTS.items():
        print(f"  {part:14} {what}")
    print("It has no keys, no passwords, and nothing of guests' memory or disks. Names and addresses are in it.")
    return 0


def learn(host: Host) -> None:
    """Find the secrets of this host: keys, and what the commands of operators get as arguments."""
    for path in host.state_dir.glob("keys/*/own.key"):
        with suppress(OSError):
            host.secrets.add(*re.findall(r"^secret (\S+)", path.read_text(errors="replace"), re.MULTILINE))
    with suppress(OSError, ValueError):
        configuration(host)
    for process in registry.elsewhere():
        with suppress(OSError):
            options(host, process.pid)


def _told(collect: Callable[[Host], str], host: Host) -> str:
    """Return what `collect` finds. An error is a finding, too, and must not cost the rest of the archive."""
    try:
        return collect(host)
    except Exception as error:  # noqa: BLE001 - whatever it is
        return f"not known: {type(error).__name__}: {error}\n"


def _pack(archive: tarfile.TarFile, name: str, text: str) -> None:
    data = text.encode(errors="replace")
    entry = tarfile.TarInfo(name)
    entry.size, entry.mtime, entry.mode = len(data), int(time.time()), 0o600
    archive.addfile(entry, io.BytesIO(data))


def said(*command: str) -> str:
    """Return what a program prints, under a line with its name. One that hangs is left behind."""
    head = f"$ {shlex.join(command)}\n"
    if shutil.which(command[0]) is None:
        return f"{head}is not installed here\n\n"
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    try:
        output, _ = process.communicate(timeout=ANSWER_TIME)
    except subprocess.TimeoutExpired as late:
        process.kill()  # and it is not waited for: one that waits for a dead disk does not even end then
        output = (late.stdout or b"") + f"\nno answer within {ANSWER_TIME:g} s".encode()
    return f"{head}{output[-LARGEST:].decode(errors='replace')}\n"


# -------------------------------------------------------------------- the parts


def versions(host: Host) -> str:
    system = Path("/etc/os-release").read_text(encoding="utf-8")
    return (
        f"checkpointd {__version__}\nPython {sys.version}\n{' '.join(platform.uname())}\n\n{system}\n"
        + said("dpkg-query", "--show", "checkpointd", "xen-*", "libxen*", "python3-zmq", "python3-cffi-backend")
        + said("xl", "info")
    )


def configuration(host: Host) -> str:
    """Return the options in the file. They are written anew, so that no comment of the file gets out."""
    lines = [f"# {host.config}"]
    for role, table in tomllib.loads(host.config.read_text(encoding="utf-8")).items():
        lines.append(f"\n[{role}]")
        for name, value in table.items() if isinstance(table, dict) else ():
            shown = host.secrets.add_command(str(value)) if _IS_COMMAND.fullmatch(name) else value
            lines.append(f"{name} = {json.dumps(shown, default=str)}")
    return "\n".join(lines) + "\n"


def options(host: Host, pid: int) -> str:
    """Return with which arguments and variables a daemon was started."""
    process = Path("/proc") / str(pid)
    words, before = [], ""
    for word in process.joinpath("cmdline").read_text(errors="replace").rstrip("\0").split("\0"):
        flag, equals, value = word.partition("=")
        if _IS_COMMAND.fullmatch(flag) and equals:
            word = f"{flag}={host.secrets.add_command(value)}"
        elif _IS_COMMAND.fullmatch(before):
            word = host.secrets.add_command(word)
        words.append(word)
        before = "" if equals else flag
    for variable in process.joinpath("environ").read_text(errors="replace").split("\0"):
        name, _, value = variable.partition("=")
        if name.startswith("CHECKPOINTD_"):
            words.append(f"{name}={host.secrets.add_command(value) if _IS_COMMAND.fullmatch(name) else value}")
    return " ".join(words)


def processes(host: Host) -> str:
    lines = []
    for found in registry.elsewhere():
        with suppress(OSError):  # it has just ended
            lines.append(f"{found.role}, pid {found.pid}, user {found.user}: {options(host, found.pid)}")
    threads = said("ps", "-Lo", "pid,tid,stat,wchan:30,etimes,cputimes,rss,comm", "-p", ",".join(_ours()))
    return "\n".join([*lines, "", threads, said("systemctl", "show", f"--property={UNIT}", "checkpointd-*")])


def _ours() -> Iterator[str]:
    """Yield the pids of all processes of checkpointd, such as watchers, and of the xl that look after guests."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if not is_trusted(process):
                continue
            words = process.joinpath("cmdline").read_bytes().split(b"\0")
            if any(b"checkpointd" in word for word in words[:4]) or words[0].endswith(b"xl"):
                yield process.name


def status(host: Host) -> str:
    daemons = fleet.gather(host.run_dir)
    found = {"daemons": daemons, "held": fleet.held_alone(host.run_dir, daemons)}
    return json.dumps({**found, "blocked": fleet.blocked(host.state_dir, daemons)}, indent=1)


def events(host: Host) -> str:
    return "".join(json.dumps(asdict(change)) + "\n" for change in history.read(host.state_dir))


def failures(host: Host) -> str:
    """Return the reports of daemons that ended by an error of their own."""
    return "\n".join(_texts(host.state_dir, ["failure-*.txt"])) or "none\n"


def records(host: Host) -> str:
    """Return who may run which guest, and the names and sizes of all files of the daemons."""
    names = (path for place in (host.state_dir, host.run_dir) for path in sorted(place.rglob("*")))
    return "\n".join([*_texts(host.state_dir, RECORDS), *map(_listed, names)]) + "\n"


def _texts(directory: Path, patterns: Iterable[str]) -> Iterator[str]:
    for path in sorted(path for pattern in patterns for path in directory.glob(pattern) if path.is_file()):
        yield f"{path}:\n{path.read_text(errors='replace')}"


def _listed(path: Path) -> str:
    found = path.lstat()
    return f"{found.st_mode:o} {found.st_uid} {found.st_size:>12} {history.utc(found.st_mtime)} {path}"


def logs(host: Host) -> str:
    return said(
        "journalctl", "--no-pager", "--output=short-iso-precise", f"--since={LOGS_SINCE}", "--unit=checkpointd-*"
    )


def kernel(host: Host) -> str:
    journal = ("journalctl", "--no-pager", "--output=short-iso-precise", f"--since={LOGS_SINCE}", "--dmesg")
    for command in (journal, ("dmesg", "--time-format=iso")):  # the second one where there is no journal
        found = [line for line in said(*command).splitlines()[1:] if KERNEL.search(line)]
        if found:
            break
    return "\n".join(found) + "\n"


def xen(host: Host) -> str:
    nodes = said("xenstore-ls", "-f", "/local/domain/0/backend").splitlines()
    kept = [line for line in nodes if line.startswith("$") or NODES.search(line)]
    return "\n".join([said("xl", "list", "-v"), said("xl", "dmesg"), *kept]) + "\n"


def devices(host: Host) -> str:
    """Return the state of the devices below guests' disks. Other tables of device-mapper may hold a disk's key."""
    found = "".join(said("dmsetup", what) for what in ("table", "status"))
    kept = [line for line in found.splitlines() if line.startswith(("$", "ckpt-"))]
    volumes = said("lsblk", "--output=NAME,MAJ:MIN,SIZE,RO,TYPE,LOG-SEC,PHY-SEC")
    return "\n".join([*kept, said("dmsetup", "info", "-c"), volumes, said("ip", "-details", "-statistics", "link")])


PARTS: Final[dict[str, tuple[str, Callable[[Host], str]]]] = {
    "versions.txt": ("checkpointd, Debian, kernel, Xen", versions),
    "config.txt": ("the daemons' options; of commands only their names", configuration),
    "processes.txt": ("the daemons that run, and what their threads wait for", processes),
    "status.json": ("what `checkpointd status` shows", status),
    "history.txt": ("what `checkpointd history` shows", events),
    "failures.txt": ("reports of daemons that ended by an error of their own", failures),
    "records.txt": ("who may run which guest; names and sizes of the daemons' files", records),
    "log.txt": ("the daemons' logs of two days, from the journal", logs),
    "kernel.txt": ("the kernel's messages about guests, disks, networks and memory", kernel),
    "xen.txt": ("guests, Xen's own messages, and the state of guests' devices", xen),
    "devices.txt": ("the devices below guests' disks, and the network's", devices),
}
