"""checkpointd bench: measure what checkpoints cost a guest of this host."""

from __future__ import annotations

import argparse
import json
from functools import partial

from checkpointd.admin.bench import compare_downtime, domain, runner
from checkpointd.admin.bench.guest import Target
from checkpointd.cli import arguments
from checkpointd.cli.declaration import Kind, Role, declare

SCENARIOS = {"domain": domain, "remus": compare_downtime}
DESCRIPTION = """\
Measure what checkpoints cost a running, unprotected guest. The guest is suspended repeatedly, and keeps running
afterwards. Each result is a median with quartiles, and a ratio to a baseline. Run it on an otherwise idle host, and
compare only ratios between hosts.

scenarios (default: domain):
""" + "\n".join(f"  {name:8} {scenario.TEXT}" for name, scenario in SCENARIOS.items())


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--guest", "--domid", required=True, help="name, domain ID or UUID of the guest to measure")
    runner.add_arguments(parser)
    arguments.add_run_dir(parser)
    declare(parser, Kind.QUERY, on=Role.OWNER)


def run(args: argparse.Namespace) -> int:
    names = args.scenarios or ["domain"]
    runner.require_known(names, SCENARIOS)
    target = Target(args.guest, args.run_dir)
    output = (lambda text: args.result.data.update(json.loads(text))) if args.json else args.result.line
    runner.run({name: partial(SCENARIOS[name].run, target) for name in names}, args, output)
    return 0
