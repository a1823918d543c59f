"""The stored handover: an engine's promise not to continue a domain without its secondary's consent.

It has to outlast the engine, but not the domain: after a reboot, the start gate asks the secondary or etcd. So it is a
file in the run directory, and a host whose state directory has failed can still hand its guests over.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.ha.ownership import Ownership
from checkpointd.util import codec
from checkpointd.util.atomic import put_volatile
from checkpointd.util.errors import StateError
from checkpointd.util.fitness import Fault

if TYPE_CHECKING:
    from checkpointd.ha.store import OwnershipStore


@codec.serializable
@dataclass(frozen=True, slots=True)
class StoredHandover:
    domain: str  # as in the engine's ownership record
    generations: tuple[str, ...]  # likewise
    epoch: int  # from which the secondary may have started the guest
    fault: Fault | None = None  # the cause of a yield

    def applies_to(self, record: Ownership) -> bool:
        """Return whether the handover still binds this host: `record` has the same domain and generations.

        Any term in which the guest continues here begins a new generation, and so ends the handover.
        """
        return (self.domain, self.generations) == (record.domain, record.generations)


def superseded_domain(handover: StoredHandover | None, record: Ownership, generations: tuple[str, ...]) -> str:
    """Return the identity of the paused domain that this host has handed over, if the other host's copy has since taken
    the guest over from it; otherwise "". Such a domain is obsolete, and must not prevent a boot on the other host.

    `handover` and `record` are this host's, and `generations` are the other copy's. A host that has relinquished the
    guest has the handover's generations again, so the result is then "".
    """
    if handover is None or not handover.applies_to(record) or not handover.generations:
        return ""
    return handover.domain if handover.generations[-1] in generations[:-1] else ""


class HandoverFile:
    """The last handover of one guest on this host. All methods raise StateError."""

    def __init__(self, records: OwnershipStore, run_dir: Path, uuid: str) -> None:
        self._path = run_dir / "handovers" / (records.namespace or "") / records.path(uuid).name

    def load(self) -> StoredHandover | None:
        """Return the stored handover, even if it no longer applies; None: there is none."""
        try:
            return codec.loads(StoredHandover, self._path.read_bytes())
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            raise self._error(error) from error

    def pending(self, record: Ownership) -> StoredHandover | None:
        """Return the stored handover if it still binds this host, because `record` has its domain and generations."""
        handover = self.load()
        return handover if handover and handover.applies_to(record) else None

    def store(self, handover: StoredHandover) -> None:
        try:
            put_volatile(self._path, codec.dumps(handover))
        except OSError as error:
            raise self._error(error) from error

    def clear(self) -> None:
        try:
            self._path.unlink(missing_ok=True)
        except OSError as error:
            raise self._error(error) from error

    def _error(self, cause: Exception) -> StateError:
        return StateError(f"Cannot use {self._path}: {cause}. Check the file system of the run directory.")
