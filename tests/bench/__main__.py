"""Measures parts of checkpointd against baselines of this machine. A missed target is reported, and is no failure."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module

from checkpointd.util.errors import CheckpointdError
from tests.bench import runner
from tests.support.docs import report

CLUSTER_NAMES = ("cluster_outages", "role_reversal", "agents", "floods", "event_hook")
NAMES = (
    *("pause", "idle_epoch", "protected_pause", "device_model", "full_sync", "compression", "send", "commit"),
    *("latency", "colo", "slowdown", "many_guests", "failover", "nbd_server", "disk_writes", "network", "services"),
    *("busy_guest", "sync_time", "resync", "durable_ack"),
    *CLUSTER_NAMES,
)
SCENARIOS = {name: import_module(f"tests.bench.{name}") for name in NAMES}


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="deploy/bench",
        description=__doc__,
        epilog="scenarios (default: all):\n" + "\n".join(f"  {name:16} {SCENARIOS[name].TEXT}" for name in NAMES),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    runner.add_arguments(parser)
    args = parser.parse_args(arguments)
    known = [name for name in NAMES if not args.record or name in report.sections(report.PERFORMANCE)]
    try:
        runner.require_known(args.scenarios, known)
        runner.run({name: SCENARIOS[name].run for name in args.scenarios or known}, args, partial(print, flush=True))
    except CheckpointdError as error:
        sys.stderr.write(f"deploy/bench: {error}\n")
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
