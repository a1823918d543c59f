"""Sends staged parts to the secondary on a dedicated thread, and compresses them if that saves time."""

from checkpointd.primary.send.compressor import create_compressor
from checkpointd.primary.send.sender import ReplicaDigests, Sender, SendSession

__all__ = ["ReplicaDigests", "SendSession", "Sender", "create_compressor"]
