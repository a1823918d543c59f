"""The engine's decisions, as pure state machines: no I/O, no threads, no clock. The driver is primary/service.py."""

from checkpointd.primary.machine.machine import PrimaryMachine
from checkpointd.primary.machine.states import PrimaryState

__all__ = ["PrimaryMachine", "PrimaryState"]
