"""checkpointd diagnose: collect the data for a bug report in one archive, with secrets redacted."""

from __future__ import annotations

import argparse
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
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import asdict, dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from checkpointd import __version__
from checkpointd.admin import daemons
from checkpointd.cli import arguments
from checkpointd.cli.command_record import HIDDEN, MIN_SECRET_LENGTH, URL_CREDENTIALS
from checkpointd.cli.declaration import Kind, declare
from checkpointd.cli.status import reader
from checkpointd.cluster.membership import Membership
from checkpointd.daemon import fence_tables, history, paths, registry
from checkpointd.daemon.control import send_command
from checkpointd.daemon.units import BadValueError, format_size
from checkpointd.ha import requests
from checkpointd.util import codec
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.proc import is_trusted
from checkpointd.util.spawn import module_command

DESCRIPTION = """\
Collect the data for a bug report in one archive: versions, hardware, configuration, status, metrics, the result of
`check`, history, logs, and the messages of the kernel and Xen. The command also works when no daemon is running. It
changes nothing and uploads nothing.

The archive contains no keys, passwords, guest memory or disk contents. It does contain the names and addresses of
hosts and guests."""

PROGRAM_TIMEOUT: Final = 10.0  # s per external program, because xl and device-mapper may hang on a failing host
CHECK_TIMEOUT: Final = 60.0  # s per guest, because `check` waits for the standby and for etcd, which may be down
MAX_OUTPUT: Final = 32 << 20  # bytes of one program's output; only the tail of longer output is kept
LOGS_SINCE: Final = "-2days"  # for journalctl; covers a weekend
SYSFS: Final = Path("/sys")
UNIT: Final = "Id,ActiveState,SubState,StateChangeTimestamp,Result,ExecMainStatus,NRestarts,DropInPaths"

# Selects the kernel messages about guests, their disks and networks, and host failures.
KERNEL: Final = re.compile(
    r"xen|vif|vbd|netback|blkback|nbd|device-mapper|\bdm-|\bloop\d|\btap\w*\d|checkpointd|i/o error|out of memory|oom"
    r"|killed process|hung|blocked for|lockup|stall|segfault|call trace|\bBUG\b|mce:",
    re.IGNORECASE,
)
# The xenstore nodes of disks and network interfaces to include. Others may contain a storage password.
NODES: Final = re.compile(
    r"/(state|online|mode|type|device-type|frontend|hotplug-status|hotplug-error|feature-\w[\w-]*|max-ring-page-order"
    r"|multi-queue-max-queues|physical-device(-path)?|vifname|script) = "
)
# Ownership records in the state directory.
RECORDS: Final = ("guests/*.json", "embedded/*/guests/*.json")

# Matches options whose values are commands, as flag, key or variable.
_IS_COMMAND: Final = re.compile(r".*[-_](command|check|hook)", re.IGNORECASE)
_LABELLED: Final = re.compile(
    r"((?:pass(?:word|wd|phrase)?|secret|token|credentials?)[\"']?(?:\s*[=:]\s*|\s+))(\"[^\"]*\"|'[^']*'|\S+)",
    re.IGNORECASE,
)
_BYTES: Final = re.compile(r"\bb(['\"])(?:\\.|(?!\1).)*(?:\1|$)", re.MULTILINE)  # a bytes literal may be guest memory


class Secrets:
    """Collects the secrets of this host, and redacts them from text."""

    def __init__(self) -> None:
        self._known: set[str] = set()

    def add(self, *words: str) -> None:
        self._known.update(word for word in words if len(word) >= MIN_SECRET_LENGTH)

    def add_command(self, command: str) -> str:
        """Register the arguments of a configured command, such as a fence command, as secrets, because one may be a
        password. Returns the command with its arguments redacted.
        """
        try:
            words = shlex.split(command)
        except ValueError:
            words = command.split()
        for word in words[1:]:
            # Also NAME=SECRET, and -pSECRET.
            self.add(word, word.partition("=")[2], word[2:] if re.match("-[^-]", word) else "")
        return " ".join([*words[:1], HIDDEN * (len(words) > 1)]).strip()

    def redact(self, text: str) -> str:
        """Redact the known secrets, and anything that resembles a secret or guest memory."""
        for word in sorted(self._known, key=len, reverse=True):
            text = re.sub(rf"(?<!\w){re.escape(word)}(?!\w)", HIDDEN, text)
        return _BYTES.sub("<bytes>", URL_CREDENTIALS.sub(HIDDEN, _LABELLED.sub(rf"\1{HIDDEN}", text)))


@dataclass(frozen=True, slots=True)
class HostPaths:
    """The locations of the daemons' files on this host."""

    run_dir: Path
    state_dir: Path
    config: Path
    secrets: Secrets


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--output", type=Path, metavar="FILE", help="archive to write (default: a new file in this directory)"
    )
    arguments.other_options(parser).add_argument(
        "--config", type=Path, metavar="FILE", help="the daemons' configuration file (default: /etc/checkpointd.toml)"
    )
    arguments.add_run_dir(parser)
    arguments.add_state_dir(parser)
    declare(parser, Kind.QUERY)


def run(args: argparse.Namespace) -> int:
    name = f"checkpointd-{socket.gethostname()}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
    path = args.output or Path(f"{name}.tar.gz")
    host = HostPaths(args.run_dir, args.state_dir, args.config or paths.config_file() or paths.CONFIG_FILE, Secrets())
    collect_secrets(host)
    # The archive reveals details of the host, so only its owner may read it.
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with open(descriptor, "wb") as file, tarfile.open(fileobj=file, mode="w:gz") as archive:
        for part, (_, collect) in PARTS.items():
            _pack(archive, f"{name}/{part}", host.secrets.redact(_collect(collect, host)))
    args.result.data["path"] = str(path.absolute())
    args.result.line(f"{path.absolute()} ({format_size(-(-path.stat().st_size >> 10) << 10)}) contains:")
    for part, (what, _) in PARTS.items():
        args.result.line(f"  {part:14} {what}")
    args.result.line(
        "It contains no keys, passwords, guest memory or disk contents. It does contain names and addresses."
    )
    return 0


def collect_secrets(host: HostPaths) -> None:
    """Add this host's private key and the arguments of configured commands to `host.secrets`, for redaction."""
    for path in host.state_dir.glob("keys/own.key"):
        with suppress(OSError):
            host.secrets.add(*re.findall(r"^secret (\S+)", path.read_text(errors="replace"), re.MULTILINE))
    with suppress(OSError, ValueError, RecursionError):
        configuration(host)
    for process in registry.elsewhere():
        with suppress(OSError):
            options(host, process.pid)


def _collect(collect: Callable[[HostPaths], str], host: HostPaths) -> str:
    """Return the result of `collect`, or its error: one failure must not lose the rest of the archive."""
    try:
        return collect(host)
    except Exception as error:  # noqa: BLE001 - any error is recorded
        return f"unavailable: {type(error).__name__}: {error}\n"


def _pack(archive: tarfile.TarFile, name: str, text: str) -> None:
    data = text.encode(errors="replace")
    entry = tarfile.TarInfo(name)
    entry.size, entry.mtime, entry.mode = len(data), int(time.time()), 0o600
    archive.addfile(entry, io.BytesIO(data))


def run_program(*command: str, timeout: float | None = None) -> str:
    """Run a program and return its command line and output. It is killed after `timeout` s, or PROGRAM_TIMEOUT."""
    timeout = timeout or PROGRAM_TIMEOUT
    head = f"$ {shlex.join(command)}\n"
    if shutil.which(command[0]) is None:
        return f"{head}not installed\n\n"
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    try:
        output, _ = process.communicate(timeout=timeout)
    except subprocess.TimeoutExpired as late:
        process.kill()  # no wait(): a process blocked on a failed disk does not exit even now
        output = (late.stdout or b"") + f"\ntimed out after {timeout:g} s".encode()
    return f"{head}{output[-MAX_OUTPUT:].decode(errors='replace')}\n"


# -------------------------------------------------------------------- the files of the archive


def versions(host: HostPaths) -> str:
    system = Path("/etc/os-release").read_text(encoding="utf-8")
    return (
        f"checkpointd {__version__}\nPython {sys.version}\n{' '.join(platform.uname())}\n\n{system}\n"
        + run_program("dpkg-query", "--show", "checkpointd", "xen-*", "libxen*", "python3-zmq", "python3-cffi-backend")
        + run_program("xl", "info")
    )


def hardware(host: HostPaths) -> str:
    """Return the models of the machine, its CPU and its NICs, without serial numbers."""
    nics = sorted(path.parent for path in SYSFS.glob("class/net/*/device") if (path / "vendor").exists())
    files = [f"class/dmi/id/{name}" for name in ("sys_vendor", "product_name", "bios_version")]
    files += [f"class/net/{nic.name}/{name}" for nic in nics for name in ("device/uevent", "speed", "mtu")]
    # grep continues after a file that is missing, or unreadable like the speed of a link that is down.
    found = run_program("grep", "-H", ".", *(str(SYSFS / name) for name in files))
    return run_program("lscpu") + run_program("lspci", "-nn", "-d", "::0200") + found  # the class of Ethernet


def metrics(host: HostPaths) -> str:
    """Return the metrics of each daemon. One that does not respond is listed with the error."""
    entries = [entry for entry in (registry.agent(host.run_dir), *registry.running(host.run_dir)) if entry]
    return "".join(f"# {each.role} {each.id}\n{_scrape(each.http)}\n" for each in entries if each.http) or "none\n"


def _scrape(url: str) -> str:
    try:
        with closing(HTTPConnection(urlsplit(url).netloc, timeout=PROGRAM_TIMEOUT)) as connection:
            connection.request("GET", "/metrics")
            return connection.getresponse().read(MAX_OUTPUT).decode(errors="replace")
    except (OSError, HTTPException) as error:
        return f"# unavailable: {error}\n"


def checks(host: HostPaths) -> str:
    """Return the result of `checkpointd check` for each guest whose primary runs here, with that primary's options."""
    found = []
    for entry in (each for each in registry.running(host.run_dir) if each.role == "primary"):
        names = ["config", "run-dir", "state-dir", "hypervisor", "namespace", "mode"]
        if not Membership.load(host.state_dir):  # in a cluster, `check` finds the standby and its key
            names.append("secondary")
        flags = [f"--{name}={entry.settings[name]}" for name in names if entry.settings.get(name)]
        command = module_command("checkpointd.cli.main", "check", f"--uuid={entry.id}", *flags)
        found.append(run_program(*command, timeout=CHECK_TIMEOUT))
    return "".join(found) or "no primary runs on this host\n"


def configuration(host: HostPaths) -> str:
    """Return the options in the configuration file, serialized again so that its comments are omitted."""
    lines = [f"# {host.config}"]
    document = tomllib.loads(host.config.read_text(encoding="utf-8"))
    devices = document.pop(fence_tables.TABLE, [])
    for table in devices if isinstance(devices, list) else [devices]:
        lines.append("\n[[fence]]")
        try:
            device = fence_tables.parse_device(table)
        except BadValueError as error:  # its values are omitted, because one may be a misplaced password
            lines.append(f"# invalid: {error}")
        else:
            values = {"host": ",".join(device.addresses), "agent": device.agent, "options": device.options}
            lines += (f"{key} = {json.dumps(value, default=str)}" for key, value in values.items())
    for role, table in document.items():
        lines.append(f"\n[{role}]")
        for name, value in table.items() if isinstance(table, dict) else ():
            shown = host.secrets.add_command(str(value)) if _IS_COMMAND.fullmatch(name) else value
            lines.append(f"{name} = {json.dumps(shown, default=str)}")
    return "\n".join(lines) + "\n"


def options(host: HostPaths, pid: int) -> str:
    """Return the arguments and environment variables of a daemon."""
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


def processes(host: HostPaths) -> str:
    lines = []
    for found in registry.elsewhere():
        with suppress(OSError):  # the process has just exited
            lines.append(f"{found.role}, pid {found.pid}, user {found.user}: {options(host, found.pid)}")
    threads = run_program(
        "ps", "-Lo", "pid,tid,stat,wchan:30,etimes,cputimes,rss,comm", "-p", ",".join(_related_pids())
    )
    return "\n".join([*lines, "", threads, run_program("systemctl", "show", f"--property={UNIT}", "checkpointd-*")])


def _related_pids() -> Iterator[str]:
    """Yield the pids of all checkpointd processes, including supervisors, and of the guests' xl monitors."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if not is_trusted(process):
                continue
            words = process.joinpath("cmdline").read_bytes().split(b"\0")
            if any(b"checkpointd" in word for word in words[:4]) or words[0].endswith(b"xl"):
                yield process.name


def status(host: HostPaths) -> str:
    try:
        with reader(host.run_dir, host.state_dir) as read:
            found = codec.encode(read())
    except CheckpointdError as error:  # the membership or the key is unusable; the daemons may still respond
        found = {"error": str(error), "daemons": [codec.encode(each) for each in daemons.query_all(host.run_dir)]}
    return json.dumps(found, indent=1)


def cluster(host: HostPaths) -> str:
    """Return this host's membership file and its agent's status. The certificates and their keys are not read."""
    entry = registry.agent(host.run_dir)
    view = json.dumps(send_command(entry, requests.Status()), indent=1) if entry else "not running"
    return "\n".join([*_texts(host.state_dir, ["cluster/membership.json"]), f"agent: {view}"]) + "\n"


def events(host: HostPaths) -> str:
    return "".join(json.dumps(asdict(change)) + "\n" for change in history.read_with_commands(host.state_dir))


def failures(host: HostPaths) -> str:
    """Return the daemons' crash reports."""
    return "\n".join(_texts(host.state_dir, ["failure-*.txt"])) or "none\n"


def records(host: HostPaths) -> str:
    """Return the ownership records, and the names and sizes of all the daemons' files."""
    names = (path for place in (host.state_dir, host.run_dir) for path in sorted(place.rglob("*")))
    return "\n".join([*_texts(host.state_dir, RECORDS), *map(_listed, names)]) + "\n"


def _texts(directory: Path, patterns: Iterable[str]) -> Iterator[str]:
    for path in sorted(path for pattern in patterns for path in directory.glob(pattern) if path.is_file()):
        yield f"{path}:\n{path.read_text(errors='replace')}"


def _listed(path: Path) -> str:
    found = path.lstat()
    return f"{found.st_mode:o} {found.st_uid} {found.st_size:>12} {history.utc(found.st_mtime)} {path}"


def logs(host: HostPaths) -> str:
    return run_program(
        "journalctl", "--no-pager", "--output=short-iso-precise", f"--since={LOGS_SINCE}", "--unit=checkpointd*"
    )


def kernel(host: HostPaths) -> str:
    journal = ("journalctl", "--no-pager", "--output=short-iso-precise", f"--since={LOGS_SINCE}", "--dmesg")
    for command in (journal, ("dmesg", "--time-format=iso")):  # dmesg is the fallback without a journal
        found = [line for line in run_program(*command).splitlines()[1:] if KERNEL.search(line)]
        if found:
            break
    return "\n".join(found) + "\n"


def xen(host: HostPaths) -> str:
    nodes = run_program("xenstore-ls", "-f", "/local/domain/0/backend").splitlines()
    kept = [line for line in nodes if line.startswith("$") or NODES.search(line)]
    return "\n".join([run_program("xl", "list", "-v"), run_program("xl", "dmesg"), *kept]) + "\n"


def devices(host: HostPaths) -> str:
    """Return the state of this host's block devices and network interfaces. Only checkpointd's own device-mapper tables
    are included, because others may contain keys.
    """
    found = "".join(run_program("dmsetup", what) for what in ("table", "status"))
    kept = [line for line in found.splitlines() if line.startswith(("$", "ckpt-"))]
    volumes = run_program("lsblk", "--output=NAME,MAJ:MIN,SIZE,RO,TYPE,LOG-SEC,PHY-SEC")
    return "\n".join(
        [*kept, run_program("dmsetup", "info", "-c"), volumes, run_program("ip", "-details", "-statistics", "link")]
    )


PARTS: Final[dict[str, tuple[str, Callable[[HostPaths], str]]]] = {
    "versions.txt": ("checkpointd, Debian, kernel, Xen", versions),
    "hardware.txt": ("models of the machine, its CPU and its NICs", hardware),
    "config.txt": ("the daemons' options; commands without their arguments", configuration),
    "processes.txt": ("running daemons, and the wait channels of their threads", processes),
    "status.json": ("the output of `checkpointd status --json`", status),
    "metrics.txt": ("the daemons' metrics", metrics),
    "check.txt": ("the output of `checkpointd check` for each guest with a primary here", checks),
    "cluster.txt": ("this host's membership of a cluster, and the reports of all hosts", cluster),
    "history.txt": ("the events of `checkpointd history`", events),
    "failures.txt": ("crash reports", failures),
    "records.txt": ("ownership records; names and sizes of the daemons' files", records),
    "log.txt": ("the daemons' journal of the last two days", logs),
    "kernel.txt": ("kernel messages about guests, disks, networks and memory", kernel),
    "xen.txt": ("domains, Xen's console messages, and the state of guest devices", xen),
    "devices.txt": ("block devices and network interfaces", devices),
}
