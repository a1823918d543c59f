"""Sends staged parts to the secondary, and compresses them if that saves time."""

from checkpointd.primary.send.sender import ReplicaDigests, Sender
from checkpointd.primary.send.transmission import SendSession

__all__ = ["ReplicaDigests", "SendSession", "Sender"]
