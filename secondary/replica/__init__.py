"""The memory replica: the last committed epoch of a guest. Start with replica.py."""

from __future__ import annotations

from checkpointd.secondary.replica.replica import ImageState as ImageState
from checkpointd.secondary.replica.replica import Replica as Replica
