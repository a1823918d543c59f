"""The engine's decisions, as pure state machines: no I/O, no threads, no clock. The driver is primary/service.py."""

from checkpointd.daemon.states import PrimaryState
from checkpointd.primary.machine.machine import PrimaryMachine

__all__ = ["PrimaryMachine", "PrimaryState"]
