"""Sends staged parts to the standby, on a thread of its own, and makes them smaller before where that pays."""

from checkpointd.primary.send.compressor import reducer_of
from checkpointd.primary.send.sender import Known, Session, Shipper

__all__ = ["Known", "Session", "Shipper", "reducer_of"]
