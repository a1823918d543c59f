"""Claims a running guest from the disks of a standby that has lost its replica of the memory."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from checkpointd.cluster.local.final_disks import store_claim
from checkpointd.devices.block.tracking.write_evidence import Integrity
from checkpointd.ha.inspection import inspect
from checkpointd.ha.store import OwnershipStore
from checkpointd.secondary.disk.recovery import recover
from checkpointd.util.errors import OwnershipError, VolumeError
from checkpointd.util.proc import boot_id


def claim(records: OwnershipStore, uuid: str, term: int, required_epoch: int = 0) -> None:
    """As the standby of `term`, whose disks have every confirmed write: verify the volumes, make them bootable, and
    store the claim. Can be repeated after a crash. Volumes older than `required_epoch`, the owner's position, are
    refused and marked as outdated. Raises VolumeError, OwnershipError, StateError and OSError.
    """
    before = records.load(uuid)
    claimed = before.claimed_without_memory(term, None, boot_id())
    with ExitStack() as files:  # open until the record has changed, so that no session can take the volumes
        if before.replicas:
            recovered = files.enter_context(recover(records.host_dir, before))
            if not recovered.consistent:
                raise VolumeError(
                    f"The journal of {before.display_name} has no complete epoch, so the guest is not booted here. "
                    "Wait for its owner, or see `checkpointd runbook owner-unreachable`."
                )
            try:
                claimed = before.claimed_without_memory(term, recovered.epoch, boot_id(), required=required_epoch)
            except OwnershipError:  # the owner may fail again, and its position is then unknown
                records.update(uuid, lambda old: replace(old, up_to_date=False))
                raise
            as_owner = claimed.adopted(claimed.claim_record())
            for disk, path in before.replicas.items():  # recover() only logs an error of a change log
                if inspect(records.host_dir, as_owner, disk, Path(path)).integrity is not Integrity.INTACT:
                    raise VolumeError(
                        f"Cannot start a change log for {path}, so {before.display_name} could not boot here. Check "
                        "the free space of --state-dir. The agent retries."
                    )
        store_claim(records, before, claimed)
