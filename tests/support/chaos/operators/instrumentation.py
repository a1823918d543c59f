"""How the storage operator's checkpointd differs from an installed one. The functions run in the fork server."""

from __future__ import annotations

import argparse
import json
import os
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

from checkpointd.cli import drain, primary
from checkpointd.cluster.local import services
from checkpointd.daemon.units import SECOND
from checkpointd.ha import containment
from checkpointd.util import failpoints
from tests.support.harness.processes import until

# In a host's /run: further environment variables for the next primary there. While it is `null`, that primary waits.
NEXT_PRIMARY = "next-primary.json"
# Shorter waits, on which no guarantee depends. COLO does not fall back to Remus because the machine is busy.
CONSTANTS = {
    "checkpointd.primary.colo.policy.WINDOW_INTERVALS": 1 << 30,
    "checkpointd.admin.cluster.procedure.PATIENCE": 3.0,
    "checkpointd.ha.start_gate.CONNECT_TIMEOUT": 1.0,
    "checkpointd.cluster.machine.limits.PEER_GRACE": 4 * SECOND,
    "checkpointd.cluster.machine.limits.PROCESS_LIMIT": 15 * SECOND,
    "checkpointd.cluster.machine.timers.FAILURE_MEMORY": 0,  # so that no back-off grows
    "checkpointd.cluster.machine.limits.RETRY_FIRST": SECOND,
}


def prepare() -> None:
    """Apply NEXT_PRIMARY, which also reaches a primary that an agent starts. Let `drain --shutdown` work without
    systemd.
    """
    original, file = primary.run, Path("/run", NEXT_PRIMARY)

    def run(args: argparse.Namespace) -> int:
        with suppress(FileNotFoundError):
            until(lambda: file.read_bytes() != b"null", "the variables")
            os.environ.update(json.loads(file.read_bytes()))
            file.unlink()
            failpoints.arm(os.environ.get(failpoints.ENVIRONMENT, ""))
        return original(args)

    patch.object(primary, "run", run).start()
    patch.object(drain, "run", patch.object(services, "is_shutting_down", lambda: True)(drain.run)).start()


def plant_bug() -> None:
    """Permit every overwrite."""
    patch.object(containment, "compare", return_value=containment.Comparison()).start()
