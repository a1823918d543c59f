"""Replays a random schedule, or regenerates the expected histories of the scenarios."""

from __future__ import annotations

import argparse
import itertools
import logging
import os
import sys

from tests.support.simulation import exhaustive, liveness, planned_work
from tests.support.simulation.promise import play_round
from tests.support.simulation.scenarios import SCENARIOS, play
from tests.support.simulation.schedules import MODES, SCHEDULES, explore


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.support.simulation", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    runs = {
        "replay": "schedule",
        "liveness": "schedule with permanent faults",
        "flapping": "schedule with permanent faults and a flapping link",
        "promise": "round of partial failures",
    }
    for name, run in runs.items():
        replay = commands.add_parser(name, help=f"print the trace of each {run}")
        replay.add_argument("mode", choices=SCHEDULES)
        replay.add_argument("seeds", type=int, nargs="+")
    planned = commands.add_parser("planned-work", help="print the trace of each schedule of planned work")
    planned.add_argument("seeds", type=int, nargs="+")
    faults = commands.add_parser("faults", help="print the trace of these permanent faults")
    faults.add_argument("mode", choices=MODES)
    faults.add_argument("level", choices=exhaustive.LEVELS)
    faults.add_argument("commands", help="separated by semicolons")
    commands.add_parser("regenerate", help="rewrite the scenario files; review the result with `git diff`")
    arguments = parser.parse_args()
    os.environ["CHECKPOINTD_STRICT"] = "1"  # as in every test
    logging.disable()  # the product's log has no simulated time
    if arguments.command == "replay":
        for seed in arguments.seeds:
            sys.stdout.write(explore(arguments.mode, seed).format_trace() + "\n")
    elif arguments.command in ("liveness", "flapping"):
        for seed in arguments.seeds:
            world, _ = liveness.explore(arguments.mode, seed, flaps=arguments.command == "flapping")
            sys.stdout.write(world.format_trace() + "\n")
    elif arguments.command == "faults":
        world, _ = exhaustive.check(exhaustive.Case(arguments.mode, arguments.level, arguments.commands))
        sys.stdout.write(world.format_trace() + "\n")
    elif arguments.command == "promise":
        for seed, victim in itertools.product(arguments.seeds, ("owner", "standby")):
            sys.stdout.write(play_round(arguments.mode, seed, victim)[0].format_trace() + "\n")
    elif arguments.command == "planned-work":
        for seed in arguments.seeds:
            sys.stdout.write(planned_work.explore(seed).format_trace() + "\n")
    else:
        for path in SCENARIOS:
            path.write_text(play(path), encoding="utf-8")


if __name__ == "__main__":
    main()
