"""The decisions of one guest's standby: pure, without I/O or a clock. machine.py is the state machine, and the other
modules are its parts.
"""

from __future__ import annotations

from checkpointd.secondary.machine.machine import Standby as Standby
from checkpointd.secondary.machine.states import ACTIVATED as ACTIVATED
from checkpointd.secondary.machine.states import LONG_SILENCE_NS as LONG_SILENCE_NS
from checkpointd.secondary.machine.states import RESUME_RETRY_NS as RESUME_RETRY_NS
from checkpointd.secondary.machine.states import RETRY_NS as RETRY_NS
from checkpointd.secondary.machine.states import Policy as Policy
from checkpointd.secondary.machine.states import State as State
