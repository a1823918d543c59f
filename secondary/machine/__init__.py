"""The decisions of one guest's standby: pure, without I/O or a clock. machine.py is the state machine, and the other
modules are its parts.
"""

from __future__ import annotations

from checkpointd.secondary.machine.machine import SecondaryMachine as SecondaryMachine
from checkpointd.secondary.machine.states import MAX_UNREACHABLE_NS as MAX_UNREACHABLE_NS
from checkpointd.secondary.machine.states import PROMOTED as PROMOTED
from checkpointd.secondary.machine.states import RESUME_RETRY_NS as RESUME_RETRY_NS
from checkpointd.secondary.machine.states import RETRY_NS as RETRY_NS
from checkpointd.secondary.machine.states import FailoverPolicy as FailoverPolicy
from checkpointd.secondary.machine.states import SecondaryState as SecondaryState
