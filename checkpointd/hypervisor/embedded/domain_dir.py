"""The *place* of an embedded guest: a directory RUN/embedded/NAMESPACE/DOMID, which one host at a time can claim.

lock         locked (flock) by the host as long as it lives, so that a dead host's place is free at once
control      socket on which the host takes orders (protocol.py)
domain.json  the guest's DomainInfo, by which others find the guest
input.log    the guest's input log (inputlog.py). It stays for replay; the next host here renames it to input.log.old
"""

from __future__ import annotations

import fcntl
import json
import os
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from checkpointd.daemon import paths
from checkpointd.hypervisor.base import DomainInfo
from checkpointd.util.errors import DomainBusyError
from checkpointd.util.fs import is_listening
from checkpointd.util.proc import HostIdentity, identify

DOMID_MAX = 0x7FEF  # the highest that Xen gives to a domain (DOMID_FIRST_RESERVED - 1)


def namespace_directory(namespace: str, run_dir: Path | None = None) -> Path:
    """Return the directory of a namespace, as an absolute path, because other processes are told of sockets in it."""
    return (run_dir or paths.run_dir()).absolute() / "embedded" / namespace


class DomainDir:
    """The directory of one guest, claimed by this process until close() or until the process dies."""

    def __init__(self, directory: Path, lock: int) -> None:
        self.directory = directory
        self.control = directory / "control"
        self.domain_json = directory / "domain.json"
        self.input_log = directory / "input.log"
        self._lock = lock

    @classmethod
    def claim(cls, namespace: Path, domid: int) -> DomainDir:
        """Claim the place of `domid`. What a dead host has left there is removed, except its input log. Raises
        DomainBusyError if a live host has the place.
        """
        paths.private(namespace)
        directory = paths.private(namespace / str(domid))
        lock = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(lock)
            raise DomainBusyError(
                f"domain {domid} is running already in {namespace}: "
                "end it first, or take another --domid or --namespace"
            ) from error
        place = cls(directory, lock)
        place.control.unlink(missing_ok=True)
        place.domain_json.unlink(missing_ok=True)
        with suppress(FileNotFoundError):
            place.input_log.rename(directory / "input.log.old")
        return place

    @classmethod
    def claim_next(cls, namespace: Path, first: int) -> DomainDir:
        """Claim the place of the first free domid from `first` on. Raises DomainBusyError if none is free."""
        for domid in range(first, DOMID_MAX + 1):
            with suppress(DomainBusyError):
                return cls.claim(namespace, domid)
        raise DomainBusyError(f"no domid from {first} to {DOMID_MAX} is free in {namespace}: end a guest")

    @property
    def domid(self) -> int:
        return int(self.directory.name)

    def identity(self) -> HostIdentity:
        """Return the identity of this process, which is the host of the guest in this place."""
        return identify(control=str(self.control))

    def publish(self, info: DomainInfo) -> None:
        """Write domain.json, so that others find the guest. The file gets its name only once it is complete, so that
        nobody reads half of it.
        """
        temporary = self.domain_json.with_suffix(".new")
        temporary.write_text(json.dumps(asdict(info)), encoding="utf-8")
        temporary.rename(self.domain_json)

    def close(self) -> None:
        """Give the place up, so that another host can claim it. The input log stays."""
        self.domain_json.unlink(missing_ok=True)
        self.control.unlink(missing_ok=True)
        os.close(self._lock)


def parse_info(fields: dict[str, object]) -> DomainInfo:
    """Make a DomainInfo from the fields that asdict() has made of one."""
    host = HostIdentity(**fields["host"])  # type: ignore[arg-type]  # checked where it was made: our own host
    return DomainInfo(**{**fields, "host": host})  # type: ignore[arg-type]  # as above


def read_all(run_dir: Path | None = None) -> list[tuple[str, DomainInfo]]:
    """Return the guests of all namespaces, each with its namespace's name."""
    everywhere = namespace_directory("", run_dir)
    return [(place.name, info) for place in sorted(everywhere.glob("*")) for info in read_domains(place)]


def options_for(namespace: str, info: DomainInfo) -> str:
    """Return the command line options that name this guest to `checkpointd primary` and the other commands."""
    return f"--domid {info.domid}" + (f" --namespace {namespace}" if namespace != "primary" else "")


def read_domains(namespace: Path) -> list[DomainInfo]:
    """Return all guests of a namespace whose host lives, in the order of their domids."""
    found = []
    for path in namespace.glob("*/domain.json"):
        with suppress(OSError, ValueError, TypeError, KeyError):  # it went, or was never a domain's
            info = parse_info(json.loads(path.read_text(encoding="utf-8")))
            if is_listening(Path(info.host.control)):
                found.append(info)
    return sorted(found, key=lambda info: info.domid)
