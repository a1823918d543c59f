"""Keeps the disks of one guest on the standby's host: always one whole epoch, also after a power cut.

store: takes epochs in and brings them to the volumes by way of a journal; journal: the format of that journal, and what
counts after a crash; writes: what is written to disks, each byte once; files: volumes and journals as the kernel has
them; samples: whether they are still the same volumes; undo: the log by which a resync is rolled back; recovery:
booting from the volumes without the secondary.
"""

from __future__ import annotations

from .files import DirectFile as DirectFile
from .files import UndoFile as UndoFile
from .files import make_journal as make_journal
from .store import DiskError as DiskError
from .store import DiskFailedError as DiskFailedError
from .store import DiskFullError as DiskFullError
from .store import DiskStore as DiskStore
from .store import JournalFullError as JournalFullError
from .store import TooLargeError as TooLargeError
from .writes import Write as Write
