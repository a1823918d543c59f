"""Measures parts of checkpointd against baselines of this machine. A missed target is reported, and is no failure."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from pathlib import Path

from checkpointd.util.errors import CheckpointdError
from tests.bench import plots, runner

CLUSTER_NAMES = ("cluster_outages", "role_reversal", "agents", "floods")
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
    parser.add_argument("--plots", type=Path, metavar="DIR", help="plot size-dependent results as DIR/SCENARIO.png")
    args = parser.parse_args(arguments)
    try:
        runner.require_known(args.scenarios, NAMES)
        chosen = {name: SCENARIOS[name].run for name in args.scenarios or NAMES}
        results = runner.run(chosen, args, partial(print, flush=True))
    except CheckpointdError as error:
        sys.stderr.write(f"deploy/bench: {error}\n")
        return error.exit_code
    if args.plots:
        plots.draw(args.plots, results)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
