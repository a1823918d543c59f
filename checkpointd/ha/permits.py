"""The start gate's permits for the guests of a cluster, and the changes of the ownership record that affect them.

A host that has just booted may have lost a guest to a failover, whatever its record contains. So a permit is a file in
the run directory, which a reboot empties. It is issued when this host adopts a *new* term as the owner: no engine has
run in that term, so no standby has a replica of it. The file contains that term, and is valid from then on for as long
as this host is the owner.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.ha.cluster_record import ClusterRecord, HostId
from checkpointd.ha.ownership import Ownership, PeerAddress
from checkpointd.util import failpoints
from checkpointd.util.errors import StateError
from checkpointd.util.fs import make_private_directory

if TYPE_CHECKING:
    from checkpointd.ha.store import OwnershipStore


def is_permitted(records: OwnershipStore, run_dir: Path, record: Ownership) -> bool:
    """Return whether the guest of `record` is managed, and has a valid permit."""
    try:
        return _may_have_permit(record) and int(_path(records, run_dir, record.uuid).read_bytes()) <= record.term
    except (OSError, ValueError):
        return False


def adopt(
    records: OwnershipStore, run_dir: Path, uuid: str, host: HostId, record: ClusterRecord, peer: PeerAddress | None
) -> Ownership:
    """Store Ownership.adopted(), with the permit that follows from it. Raises OwnershipError and StateError."""
    return update(records, run_dir, uuid, lambda old: old.adopted(host, record, peer))


def unmanage(records: OwnershipStore, run_dir: Path, uuid: str) -> Ownership:
    """Store Ownership.unmanaged(), and withdraw the permit. Raises OwnershipError and StateError."""
    return update(records, run_dir, uuid, Ownership.unmanaged)


def update(records: OwnershipStore, run_dir: Path, uuid: str, change: Callable[[Ownership], Ownership]) -> Ownership:
    """Like OwnershipStore.update(), and issue or withdraw the guest's permit to match."""
    path = _path(records, run_dir, uuid)

    def changed(old: Ownership) -> Ownership:
        # The permit is changed first, and under the record's lock. A new one is not valid until the record is stored.
        new = change(old)
        if old.cluster is None and new.cluster is None:
            return new
        try:
            if not _may_have_permit(new):
                path.unlink(missing_ok=True)
            elif new.cluster_term != old.cluster_term and not is_permitted(records, run_dir, old):
                make_private_directory(path.parent)
                path.write_text(f"{new.term}\n", encoding="ascii")
        except OSError as error:
            raise StateError(
                f"Cannot write {path}: {error.strerror}. The guest's ownership is unchanged. Free space there."
            ) from error
        failpoints.point("ownership.permit-changed")
        return new

    return records.update(uuid, changed)


def _may_have_permit(record: Ownership) -> bool:
    owns = record.cluster is not None and record.cluster.is_owner and record.owner is not None
    return owns and not record.is_promotion_cancelled


def _path(records: OwnershipStore, run_dir: Path, uuid: str) -> Path:
    return run_dir / "permits" / (records.namespace or "") / records.path(uuid).stem
