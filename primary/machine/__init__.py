"""The engine's decisions, as pure state machines: no I/O, no threads, no clock. The driver is primary/service.py."""

from checkpointd.primary.machine.machine import Protection
from checkpointd.primary.machine.states import State

__all__ = ["Protection", "State"]
