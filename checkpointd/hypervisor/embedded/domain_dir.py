"""The runtime directory of an embedded guest, RUN/embedded/NAMESPACE/DOMID. One host at a time can claim it.

lock         locked (flock) by the host, so the directory is free as soon as the host dies
control      the host's control socket (protocol.py)
domain.json  the guest's DomainInfo, for discovery
input.log    the guest's input log (inputlog.py). It is kept for replay; the next host renames it to input.log.old

The namespace's directory has further files for each guest, because its domid changes:

UUID.last         its last domain (LastDomain)
UUID.lock         locked (flock) by its host, from before the start gate until its domain has ended
UUID.TIME.inputs  a second name of the input log of the domain that started at TIME, in ns since 1970
"""

from __future__ import annotations

import fcntl
import os
import shlex
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from checkpointd.daemon import host_config, paths
from checkpointd.hypervisor.base import DomainInfo, EndReason
from checkpointd.util import codec
from checkpointd.util.domain_info import DOMID_MAX
from checkpointd.util.errors import DomainBusyError
from checkpointd.util.fs import is_listening, lock_failed
from checkpointd.util.proc import HostIdentity, identify


def namespace_directory(namespace: str, run_dir: Path | None = None) -> Path:
    """Return the directory with the files of a namespace, a group of embedded guests that simulates one host. The path
    is absolute, because the socket paths below it are passed to other processes.
    """
    return (run_dir or host_config.run_dir()).absolute() / "embedded" / namespace


@codec.serializable
@dataclass(frozen=True, slots=True)
class LastDomain:
    """The record of a guest's last domain in a namespace: the process that began to build it, and how it ended."""

    host: HostIdentity
    end: EndReason | None = None  # None: it has not ended, or the process was killed


def last_domain_file(namespace: Path, uuid: str) -> Path:
    return namespace / f"{uuid}.last"


def read_last_domains(namespace: Path) -> dict[str, LastDomain]:
    """Return, by UUID, which process ran each guest's last domain and how it ended, from the files in `namespace`."""
    found = {}
    for path in namespace.glob("*.last"):
        with suppress(OSError, codec.CodecError):  # removed meanwhile
            found[path.stem] = codec.loads(LastDomain, path.read_bytes())
    return found


class DomainDir:
    """The directory of one guest, claimed by this process until close() or until the process dies."""

    def __init__(self, directory: Path, lock: int) -> None:
        self.directory = directory
        self.control = directory / "control"
        self.domain_json = directory / "domain.json"
        self.input_log = directory / "input.log"
        self._locks = [lock]

    @classmethod
    def claim(cls, namespace: Path, domid: int) -> DomainDir:
        """Create and lock the runtime directory of `domid`, and remove the files of any earlier host process, except
        its input log. Raises DomainBusyError if a running process has the lock.
        """
        paths.private(namespace)
        directory = paths.private(namespace / str(domid))
        if (lock := _try_lock(directory / "lock")) is None:
            raise DomainBusyError(
                f"Domain {domid} is already running in {namespace}. Use another --domid, or destroy it with "
                f"`checkpointd guest destroy {domid} --namespace {namespace.name}`."
            )
        domain_dir = cls(directory, lock)
        domain_dir.control.unlink(missing_ok=True)
        domain_dir.domain_json.unlink(missing_ok=True)
        with suppress(FileNotFoundError):
            domain_dir.input_log.rename(directory / "input.log.old")
        return domain_dir

    @classmethod
    def claim_next(cls, namespace: Path, first: int) -> DomainDir:
        """Lock the runtime directory of the lowest free domid from `first`. Raises DomainBusyError if none is free."""
        for domid in range(first, DOMID_MAX + 1):
            with suppress(DomainBusyError):
                return cls.claim(namespace, domid)
        raise DomainBusyError(f"No domid from {first} to {DOMID_MAX} is free in {namespace}. Stop a guest.")

    def claim_guest(self, uuid: str) -> bool:
        """Lock the guest's UUID until close(), so that no other process runs the guest on the same simulated host.
        Returns False if another process has the lock. Raises StateError and OSError.
        """
        if (lock := _try_lock(self.directory.parent / f"{uuid}.lock")) is not None:
            self._locks.append(lock)
        return lock is not None

    @property
    def domid(self) -> int:
        return int(self.directory.name)

    def identity(self) -> HostIdentity:
        """Return the identity by which other processes find and fence this process, which runs the guest."""
        return identify(control=str(self.control))

    def publish(self, info: DomainInfo) -> None:
        """Write domain.json atomically, so that other processes can find the guest."""
        temporary = self.domain_json.with_suffix(".new")
        temporary.write_bytes(codec.dumps(info))
        temporary.rename(self.domain_json)

    def record(self, uuid: str, end: EndReason | None = None) -> None:
        """Write the guest's LastDomain file, with this process as its host. `end`: why the domain has ended; None while
        it is being built or runs. Raises OSError.
        """
        temporary = self.directory / "last.new"
        temporary.write_bytes(codec.dumps(LastDomain(self.identity(), end)))
        temporary.rename(last_domain_file(self.directory.parent, uuid))

    def keep_input_log(self, uuid: str) -> None:
        """Hard-link the input log as UUID.TIME.inputs, so that it outlasts later domains with this domid. Raises
        OSError.
        """
        os.link(self.input_log, self.directory.parent / f"{uuid}.{time.time_ns()}.inputs")

    def close(self) -> None:
        """Unlock the guest's runtime directory, and delete its socket and domain.json, but not its input log."""
        self.domain_json.unlink(missing_ok=True)
        self.control.unlink(missing_ok=True)
        for lock in self._locks:
            os.close(lock)


def _try_lock(path: Path) -> int | None:
    """Lock a file exclusively, and return its descriptor; None if it is locked already. Raises StateError, OSError."""
    lock = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(lock)
        if isinstance(error, BlockingIOError):
            return None
        raise lock_failed(path, error) from error
    return lock


def read_all(run_dir: Path | None = None) -> list[tuple[str, DomainInfo]]:
    """Return each running embedded guest on this machine, with the name of its namespace (its simulated host)."""
    everywhere = namespace_directory("", run_dir)
    return [(path.name, info) for path in sorted(everywhere.glob("*")) for info in read_domains(path)]


def options_for(namespace: str, info: DomainInfo, *, by_name: bool = False) -> str:
    """Return the command line options that name this guest to `checkpointd primary` and the other commands."""
    guest = shlex.quote(info.name) if by_name else f"--domid {info.domid}"
    return guest + (f" --namespace {namespace}" if namespace != "primary" else "")


def read_domains(namespace: Path) -> list[DomainInfo]:
    """Return the guests in the directory `namespace` that have a running host process, sorted by domid."""
    found = []
    for path in namespace.glob("*/domain.json"):
        with suppress(OSError, codec.CodecError):  # removed meanwhile, or not a domain's file
            info = codec.loads(DomainInfo, path.read_bytes())
            if is_listening(Path(info.host.control)):
                found.append(info)
    return sorted(found, key=lambda info: info.domid)
