"""A host's membership of a cluster, in the directory `cluster` of its state directory.

    membership.json                 Membership. The host is a member if this file exists
    ca.crt, client.crt, client.key  for TLS connections to etcd
    state.json                      the last content of etcd that this host has read (store.py)
    removed/ID                      empty; a removed host, which no restore of etcd may bring back

This module imports no optional library, so any command can check whether the host is a member.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from checkpointd.ha.fingerprint import Fingerprint
from checkpointd.ha.term import HostId
from checkpointd.util import atomic, codec, state_file
from checkpointd.util.errors import StateError, UsageError
from checkpointd.util.problem import Problem

CA_CERTIFICATE: Final = "ca.crt"
CLIENT_CERTIFICATE: Final = "client.crt"
CLIENT_KEY: Final = "client.key"
CLIENT_FILES: Final = (CA_CERTIFICATE, CLIENT_CERTIFICATE, CLIENT_KEY)

_DIRECTORY: Final = "cluster"
_FILE: Final = "membership.json"
_REMOVED: Final = "removed"
_LOADED: Final = "agent.membership"  # in the run directory


class CorruptMembershipError(StateError):
    """The host has joined a cluster, but its membership cannot be decoded."""


def directory_of(state_dir: Path) -> Path:
    """Return the directory of the membership and the certificates."""
    return state_dir / _DIRECTORY


@codec.serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class Membership:
    """A host's identity in its cluster and the addresses of etcd, as `cluster join` has stored them."""

    state_dir: Path  # not stored
    host: HostId  # this host
    name: str
    endpoints: tuple[str, ...]  # the URLs of etcd's members, in the order in which they are tried
    cluster_id: str  # of etcd, in hexadecimal. A reply with another ID is never used
    cluster_uuid: str = ""  # see Identity
    fingerprint: Fingerprint | None = None  # of the machine that has joined
    is_duplicate: bool = False  # the agent has found another running machine with this membership

    @property
    def directory(self) -> Path:
        return directory_of(self.state_dir)

    @property
    def path(self) -> Path:
        return self.directory / _FILE

    @classmethod
    def load(cls, state_dir: Path) -> Membership | None:
        """Return the membership, or None if this host is in no cluster. Raises StateError."""
        path = state_dir / _DIRECTORY / _FILE
        try:
            stored = state_file.loads(dict[str, object], path.read_bytes(), path)
            return codec.decode(cls, {**stored, "state_dir": str(state_dir)}, lenient=True)
        except (FileNotFoundError, NotADirectoryError):
            return None
        except OSError as error:
            hint = "Run this command as root." if isinstance(error, PermissionError) else "Check its file system."
            raise StateError(f"Cannot read {path}: {error.strerror}. {hint}") from error
        except codec.CodecError as error:
            raise CorruptMembershipError(
                f"{path} is corrupt: {error}. Run `checkpointd cluster join --etcd URLS` to repair it."
            ) from error

    @classmethod
    def require(cls, state_dir: Path) -> Membership:
        """Return this host's stored membership. Raises UsageError if the host is in no cluster, and StateError."""
        if membership := cls.load(state_dir):
            return membership
        raise UsageError("This host is not a member of a cluster. Run `checkpointd cluster join BUNDLE` first.")

    def mark_loaded(self, run_dir: Path) -> None:
        """Record in the run directory which version of the membership file the agent has read. An error is ignored,
        because `cluster join` then merely restarts the agent.
        """
        with suppress(OSError):
            atomic.put(run_dir, _LOADED, self._version())

    def is_loaded(self, run_dir: Path) -> bool:
        """Return whether the agent has read the present version of the membership file."""
        with suppress(OSError):
            return (run_dir / _LOADED).read_bytes() == self._version()
        return False

    def _version(self) -> bytes:
        return b"%d" % self.path.stat().st_mtime_ns

    def clone_problem(self) -> Problem | None:
        """Return a problem if this machine is not the one that has joined the cluster, but a clone; otherwise None."""
        difference = self.fingerprint.difference(Fingerprint.read(self.state_dir)) if self.fingerprint else None
        if self.is_duplicate:
            difference = "another machine was already running with its key"
        if difference is None:
            return None
        return Problem(
            "host-cloned",
            f"This is not the machine that has joined the cluster as {self.name}: {difference}. It takes no part in "
            "the cluster.",
            f"If it is a clone, run `checkpointd cluster leave`, which does not affect {self.name}. If {self.name} has "
            f"new hardware, run `checkpointd cluster join --etcd {','.join(self.endpoints)} --replace`.",
        )

    def removed_hosts(self) -> set[HostId]:
        """Return the IDs of the removed hosts that this host has stored. After a read error the set is empty."""
        with suppress(OSError):
            return set(os.listdir(self.directory / _REMOVED))
        return set()

    def record_removal(self, host: HostId) -> None:
        """Store durably that a host was removed. Raises OSError."""
        atomic.make_directory(self.directory / _REMOVED)
        (self.directory / _REMOVED / host).touch(0o600)
        atomic.fsync_directory(self.directory / _REMOVED)

    def save(self) -> None:
        """Store the membership durably. Raises OSError."""
        stored = codec.encode(self)
        del stored["state_dir"]
        atomic.make_directory(self.directory)
        atomic.put(self.directory, _FILE, state_file.dumps(stored) + b"\n")

    def delete(self) -> None:
        """Remove the membership, the certificates and the copy of etcd's content. Raises OSError."""
        atomic.remove(self.directory, _FILE)
        shutil.rmtree(self.directory)
