"""Keeps the disks of one guest on the standby's host: always one whole epoch, also after a power cut.

store: takes epochs in and brings them to the volumes by way of a journal; journal: the format of that journal, and what
counts after a crash; writes: what is written to disks, each byte once; files: volumes and journals as the kernel has
them; samples: whether they are still the same volumes; undo: the log by which a resync is rolled back; recovery:
booting from the volumes without the secondary.
"""

from __future__ import annotations

from checkpointd.secondary.disk.files import DirectFile as DirectFile
from checkpointd.secondary.disk.files import UndoFile as UndoFile
from checkpointd.secondary.disk.files import make_journal as make_journal
from checkpointd.secondary.disk.store import DiskError as DiskError
from checkpointd.secondary.disk.store import DiskFailedError as DiskFailedError
from checkpointd.secondary.disk.store import DiskFullError as DiskFullError
from checkpointd.secondary.disk.store import DiskStore as DiskStore
from checkpointd.secondary.disk.store import JournalFullError as JournalFullError
from checkpointd.secondary.disk.store import TooLargeError as TooLargeError
from checkpointd.secondary.disk.writes import Write as Write
