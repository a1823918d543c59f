"""checkpointd bench: measure what protection costs, as ratios to a limit of this machine or to another way to do it."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.bench.scenarios import NAMES, OF_A_GUEST, Size, scenario
from checkpointd.cli import arguments
from checkpointd.util.errors import UsageError

if TYPE_CHECKING:
    import argparse

    from checkpointd.bench.interleave import Figure

DESCRIPTION = """\
Measure what protection costs on this machine. Most scenarios measure checkpointd in turns with a limit of the machine,
such as memcpy, and give medians with quartiles and the ratio. Compare only ratios between machines, and let nothing
else run meanwhile. A missed goal is shown, and is no failure. docs/performance.md has a recorded run, with reasons.

scenarios (by default all that need no --domid, and `domain` with one):
""" + "\n".join(f"  {name:10} {scenario(name).TEXT}" for name in NAMES + OF_A_GUEST)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO")
    parser.add_argument(
        "--domid",
        type=int,
        metavar="N",
        help="the guest that `domain` and `remus` measure: they stop it again and again, and it runs on",
    )
    arguments.add_run_dir(parser)
    parser.add_argument(
        "--smallest", action="store_true", help="run for seconds only, to try the scenario; the figures mean little"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument(
        "--plots",
        type=Path,
        metavar="DIR",
        help="draw figures that depend on a size, as DIR/SCENARIO.png (needs matplotlib)",
    )
    parser.add_argument(
        "--report",
        type=Path,
        metavar="FILE",
        help="replace each scenario's table in this Markdown file, such as docs/performance.md",
    )


def run(args: argparse.Namespace) -> int:
    names = _chosen(args)
    from checkpointd.bench import plots, report, scenarios  # slow to import: not for --help
    from checkpointd.bench.machine import Stolen, this_machine
    from checkpointd.bench.running import Which

    machine = this_machine()
    if not args.json:
        print(machine, flush=True)
    results: dict[str, list[Figure]] = {}
    stolen: dict[str, float] = {}
    which = None if args.domid is None else Which(args.domid, args.run_dir)
    if args.plots:
        plots.draw(args.plots, {})  # if it cannot draw, it says so now and not after an hour
    for name in names:
        if not args.json:
            print(f"{name}: {scenario(name).TEXT}", flush=True)
        results[name] = []
        taken = Stolen()
        size = Size.SMALL if args.smallest else Size.FULL
        for figure in scenarios.run(name, size, machine, which):
            results[name].append(figure)
            if not args.json:
                print(report.line(figure), flush=True)
        stolen[name] = taken.share
        if not args.json:
            print(f"  {report.stolen_text(stolen[name])}", flush=True)
        if args.report:
            text = report.as_markdown(results[name], machine, stolen[name])
            report.put_section(args.report, name, text)
        if args.plots:
            plots.draw(args.plots, {name: results[name]})
    if args.json:
        print(json.dumps(report.as_json(results, machine, stolen)))
    return 0


def _chosen(args: argparse.Namespace) -> tuple[str, ...]:
    """Return the names of the scenarios to run: those of the command line, or the defaults. Raises UsageError if a name
    is unknown, or does not go with --domid as it is given or left out.
    """
    names = tuple(args.scenarios) or (NAMES if args.domid is None else OF_A_GUEST[:1])
    if unknown := [name for name in names if name not in NAMES + OF_A_GUEST]:
        raise UsageError(f"no scenario {', '.join(unknown)}; there are {', '.join(NAMES + OF_A_GUEST)}")
    for name in names:
        if name in OF_A_GUEST and args.domid is None:
            raise UsageError(f"{name} measures a guest that runs here: say which with --domid N")
        if name not in OF_A_GUEST and args.domid is not None:
            raise UsageError(f"{name} measures this machine, and no guest: leave --domid away")
    return names
