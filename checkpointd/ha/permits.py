"""The start gate's permits for the guests of a cluster, and the changes of the ownership record that affect them.

A host that has just booted may have lost a guest to a failover, whatever its record contains. So a permit is a file in
the run directory, which a reboot empties. It is issued when this host adopts a *new* term as the owner: no engine has
run in that term, so no standby has a replica of it. The file contains that term, and is valid from then on for as long
as this host is the owner, and until it adopts the record of a stopped guest.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.ha.ownership import Copy, Ownership, PeerAddress
from checkpointd.ha.term import HostId, TermRecord
from checkpointd.util import failpoints
from checkpointd.util.atomic import put_volatile
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import StateError

if TYPE_CHECKING:
    from checkpointd.ha.store import OwnershipStore


def is_permitted(records: OwnershipStore, run_dir: Path, record: Ownership) -> bool:
    """Return whether the guest of `record` is in a cluster, and has a valid permit."""
    try:
        return _may_have_permit(record) and int(_path(records, run_dir, record.uuid).read_bytes()) <= record.term
    except (OSError, ValueError):
        return False


def adopt(
    records: OwnershipStore,
    run_dir: Path,
    uuid: str,
    host: HostId,
    record: TermRecord,
    peer: PeerAddress | None,
    cluster_uuid: str = "",
) -> Ownership:
    """Adopt `record` from etcd into the guest's ownership record, and issue or withdraw its permit to match.

    `host`: this host's ID. `peer`: the guest's other host. Returns the new record. Raises OwnershipError, StateError.
    """
    return update(
        records,
        run_dir,
        uuid,
        lambda old: replace(old.adopted_in_cluster(host, record, peer), cluster_uuid=cluster_uuid),
    )


def unmanage(records: OwnershipStore, run_dir: Path, uuid: str) -> Ownership:
    """Store that the guest has left the cluster, and withdraw its permit. Raises OwnershipError and StateError."""
    return update(records, run_dir, uuid, Ownership.left_cluster)


def update(records: OwnershipStore, run_dir: Path, uuid: str, change: Callable[[Ownership], Ownership]) -> Ownership:
    """Apply `change` to the guest's stored ownership record, and issue or withdraw its permit to match."""
    path = _path(records, run_dir, uuid)

    def changed(old: Ownership) -> Ownership:
        # The permit is changed first, and under the record's lock. A new one is not valid until the record is stored.
        new = change(old)
        if old.arbiter is ArbiterKind.PAIR and new.arbiter is ArbiterKind.PAIR:
            return new
        try:
            if not _may_have_permit(new):
                path.unlink(missing_ok=True)
            elif new.is_past(old.arbiter, old.term) and not is_permitted(records, run_dir, old):
                put_volatile(path, b"%d\n" % new.term)
        except OSError as error:
            raise StateError(
                f"Cannot write {path}: {error.strerror}. The guest's ownership is unchanged. Free space there."
            ) from error
        failpoints.point("ownership.permit-changed")
        return new

    return records.update(uuid, changed)


def _may_have_permit(record: Ownership) -> bool:
    owns = record.arbiter is ArbiterKind.CLUSTER and record.is_owner and record.copy is not Copy.UNKNOWN
    return owns and not (record.is_promotion_cancelled or record.is_stopped)


def _path(records: OwnershipStore, run_dir: Path, uuid: str) -> Path:
    return run_dir / "permits" / (records.namespace or "") / records.path(uuid).stem
