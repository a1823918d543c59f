"""The secondary's decisions for one guest. Pure: no I/O and no clock. Start with machine.py."""

from __future__ import annotations

from checkpointd.daemon.states import SecondaryState as SecondaryState
from checkpointd.ha.standby.arbiter import RETRY_NS as RETRY_NS
from checkpointd.ha.standby.arbiter import FailoverPolicy as FailoverPolicy
from checkpointd.secondary.machine.machine import SecondaryMachine as SecondaryMachine
from checkpointd.secondary.machine.states import PROMOTED as PROMOTED
from checkpointd.secondary.machine.states import RESUME_RETRY_NS as RESUME_RETRY_NS
