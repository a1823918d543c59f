"""The lab's directories, addresses and Debian releases."""

from __future__ import annotations

import fcntl
import hashlib
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).parent
ROOT = HERE.parents[2]  # the checkout
DOM0_FILES = HERE / "dom0"  # part of the image
TOOLS = HERE / "tools"  # installed into running hosts
GUEST_FILES = ROOT / "deploy/hardware_test/guest"
MANUAL = ROOT / "CONTRIBUTING.md"  # the lab installs the packages that this document lists
ENVIRONMENT = "CHECKPOINTD_LAB_DIR"

HOSTS = {"a": 1, "b": 2, "c": 3}  # name: last byte of its address on the replication links
PAIR = ("a", "b")  # the hosts that boot by default
LINK_NET = "198.18.0"  # from the unrouted benchmark range (RFC 2544)
SECOND_LINK_NET = "198.18.1"
GUEST_NET = "10.77.0"  # dom0 is .1 on all hosts, so that a guest still reaches it after a failover

_SOCKET_PATH = 107  # maximum path length of a Unix socket (unix(7))
_LONGEST_SOCKET = len("/a.ssh.0123456789abcdef")  # ssh appends 17 characters while it creates its socket


class LabError(Exception):
    """A lab failure. The message states the cause and the remedy."""


@dataclass(frozen=True, slots=True)
class Suite:
    """A release of Debian."""

    name: str
    xen: str
    memory: int  # MiB per host


SUITES = {"bookworm": Suite("bookworm", "4.17", 1536), "trixie": Suite("trixie", "4.20", 2560)}


def default_place() -> Path:
    if given := os.environ.get(ENVIRONMENT):
        return Path(given)
    cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(cache) / "checkpointd" / "lab"


@dataclass(frozen=True, slots=True)
class Place:
    """A lab's directory, which caches the images, and the directory with the state of one set of running hosts."""

    path: Path
    run: Path

    @classmethod
    def open(cls, path: Path | None = None, run: str = "run") -> Place:
        path = (path or default_place()).absolute()
        place = cls(path, path / run)
        if len(os.fsencode(place.run)) + _LONGEST_SOCKET > _SOCKET_PATH:
            raise LabError(f"{place.path} is too long for Unix socket paths. Choose another with --dir.")
        place.run.mkdir(parents=True, exist_ok=True)
        return place

    @property
    def identity(self) -> Path:
        """The ssh key for logins to the hosts, and between them."""
        return self.path / "id"

    @contextmanager
    def locked(self, name: str = "build") -> Iterator[None]:
        """Hold the lock with this name during the block."""
        with (self.path / f"{name}.lock").open("w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield


def digest(paths: Iterable[Path], *argv: str) -> str:
    """Return a cache key for these files, directories (recursively) and strings."""
    total = hashlib.sha256("\0".join(argv).encode())
    for top in paths:
        files = sorted(top.rglob("*")) if top.is_dir() else [top]
        for path in files:
            if path.is_file() and "__pycache__" not in path.parts:
                total.update(f"\0{path.relative_to(top.parent)}\0".encode())
                total.update(path.read_bytes())
    return total.hexdigest()[:16]
