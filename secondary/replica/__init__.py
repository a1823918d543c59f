"""Keeps the last committed epoch of a guest.

worker: what is done with the replica, on the one thread that may touch it; digests: tells an engine which pages are
here; replica: one whole epoch, or none; image: its pages, in memory or in a file; overlay: live parts of the next
epoch, beside them; audit: compares the pages with the primary's digests; manifest: makes an image file usable after a
crash; keep: saves replicas for people (keep-images).
"""

from __future__ import annotations

from checkpointd.secondary.replica.image import DISK_RESERVE as DISK_RESERVE
from checkpointd.secondary.replica.image import ImageFiles as ImageFiles
from checkpointd.secondary.replica.image import NoSpaceError as NoSpaceError
from checkpointd.secondary.replica.replica import Replica as Replica
from checkpointd.secondary.replica.replica import ReplicaState as ReplicaState
