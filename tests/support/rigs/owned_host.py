"""A host with a real state directory, and one guest whose volume is a file."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path

from checkpointd.admin import ownership_overrides
from checkpointd.devices.block.journal_superblock import EpochId, journal_of
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.era_map import EraMapFormat
from checkpointd.devices.block.volume import identity
from checkpointd.devices.block.write_set import WriteSet
from checkpointd.ha import start_gate
from checkpointd.ha.ownership import Lineage, Ownership, PeerAddress, VolumeContent, VolumeRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.secondary.disk import DirectFile, DiskStore, Write, make_journal
from tests.support.chaos.power_cuts import MemoryLog

WEB = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
SIZE = 1 << 20  # bytes of the volume


def record_of_replica(uuid: str, paths: Mapping[str, Path]) -> Ownership:
    """Return a record that lists these volumes, by disk, as they are now."""
    volumes = (VolumeRecord(str(path), identity(path), VolumeContent.REPLICA, disk) for disk, path in paths.items())
    return Ownership(uuid).with_volumes(volumes)


class OwnedHost:
    def __init__(self, state_dir: Path) -> None:
        self.state_dir = state_dir
        self.image = state_dir / "web.img"
        self.image.write_bytes(bytes(SIZE))
        self.records = OwnershipStore(state_dir)
        self._domains = count(1)

    @property
    def record(self) -> Ownership:
        return self.records.load(WEB)

    @property
    def guest(self) -> ownership_overrides.StoredGuest:
        return ownership_overrides.StoredGuest(self.records, self.record)

    def change(self, change: Callable[[Ownership], Ownership]) -> None:
        self.records.update(WEB, change)

    def boot(self, patience: float = 0.0) -> None:
        """Take a new domain of the guest through the start gate, and stop it cleanly."""
        domain = f"domain {next(self._domains)}"
        start_gate.admit(self.records, WEB, "web", domain, {"xvda": self.image}, patience=patience)
        log = ChangeLog(self.state_dir, WEB, "xvda")
        log.stop(log.start(self.image, SIZE, EraMapFormat.FLAT), self.image)

    def protect(self, port: int = 7070) -> None:
        """Boot the guest, and store what its primary stores."""
        self.boot()
        self.change(lambda old: old.protected_by(PeerAddress("127.0.0.1", port, 40 * "k"), ["xvda"]))

    def accept(self) -> bool:
        """Run `disk accept`, and return whether the record has changed."""
        return ownership_overrides.accept(self.guest, ownership_overrides.volumes_to_accept(self.guest, {}))

    def stand_by(self) -> None:
        """Store what a secondary stores before the first data arrives."""
        volume = VolumeRecord(str(self.image), identity(self.image), VolumeContent.REPLICA, "xvda")
        self.change(lambda _: Ownership(WEB, 1, name="web").standing_by("192.0.2.1", Lineage(("first",)), [volume]))
        make_journal(journal_of(self.state_dir, WEB), SIZE)

    @contextmanager
    def replica(self, *writes: Write) -> Iterator[DiskStore]:
        """Yield the store of a replica that was copied with these writes, and is consistent at epoch 1."""
        journal = journal_of(self.state_dir, WEB)
        with closing(DirectFile(journal)) as log, closing(DirectFile(self.image)) as volume:
            store = DiskStore(log, {"xvda": volume}, MemoryLog(), untouched=False)
            store.begin_resync()
            store.queue_resync(WriteSet(writes))
            store.finish_resync(EpochId(1, 1))
            yield store
