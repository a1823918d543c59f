"""The memory replica: the last committed epoch of a guest. Start with replica.py."""

from __future__ import annotations

from checkpointd.secondary.replica.image import DISK_RESERVE as DISK_RESERVE
from checkpointd.secondary.replica.image import ImageFiles as ImageFiles
from checkpointd.secondary.replica.image import NoSpaceError as NoSpaceError
from checkpointd.secondary.replica.replica import ImageState as ImageState
from checkpointd.secondary.replica.replica import Replica as Replica
