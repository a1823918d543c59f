"""Keeps one guest's disks on the secondary at a consistent epoch, even across a power failure.

replica.py is the entry point. store.py writes epochs to the volumes through the journal (journal.py) and the spool file
(spool.py). resync.py writes to them directly, under an undo log (undo.py). samples.py detects replaced volumes, and
recovery.py makes a replica's volumes bootable without the secondary.
"""

from __future__ import annotations

from checkpointd.devices.block.write_set import Write as Write
from checkpointd.secondary.disk.errors import DiskError as DiskError
from checkpointd.secondary.disk.errors import DiskFailedError as DiskFailedError
from checkpointd.secondary.disk.errors import DiskFullError as DiskFullError
from checkpointd.secondary.disk.errors import JournalFullError as JournalFullError
from checkpointd.secondary.disk.errors import TooLargeError as TooLargeError
from checkpointd.secondary.disk.files import DirectFile as DirectFile
from checkpointd.secondary.disk.files import UndoFile as UndoFile
from checkpointd.secondary.disk.files import make_journal as make_journal
from checkpointd.secondary.disk.store import DiskStore as DiskStore
