"""The reconciler's time limits, in nanoseconds. waits.py has the timers to which they apply."""

from __future__ import annotations

from typing import Final

from checkpointd.daemon.units import SECOND
from checkpointd.devices.block import io_stall

# For another host's agent to reply, or to do its part. That includes several polls, and an election in etcd.
PEER_GRACE: Final = 10 * SECOND
# For a standby that reports a replica to fail over. It normally takes seconds, but may have to sync its disks.
FAILOVER_LIMIT: Final = 300 * SECOND
# For a hung engine while clients wait for blocked output. An overloaded host delays `status` for a few seconds.
HUNG_LIMIT: Final = 10 * SECOND
# For a process to start or exit on an overloaded host. An engine takes up to 30 s to send a guest's last writes.
PROCESS_LIMIT: Final = 60 * SECOND
# For a guest without its device model to be handed over. That includes the primary's longest delay before a retry.
YIELD_LIMIT: Final = 90 * SECOND
STORAGE_LIMIT: Final = io_stall.RECOVERY * SECOND  # hung storage has failed after half of this
SHUTDOWN_LIMIT: Final = 600 * SECOND  # for a guest to power off; systemd allows each of its services 90 s
SHUTDOWN_REPEAT: Final = 30 * SECOND  # between two requests for that; a guest that is booting may miss one
RETRY_FIRST: Final = SECOND // 10  # before an action is repeated; its effect normally shows at once
RETRY_MAX: Final = 10 * SECOND
RETRY_MAX_URGENT: Final = SECOND  # for the actions for which clients may be waiting
