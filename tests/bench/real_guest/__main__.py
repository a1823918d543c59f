"""Measures what protection costs a real Xen guest with PostgreSQL, on two lab hosts in virtual time."""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from tests.bench.real_guest import results, trials
from tests.support.docs import report
from tests.support.lab.paths import ROOT, LabError, Place

PLOT = ROOT / "docs/reports/performance/real_guest.png"
CRASHES_MAX = 3  # of the guest in one run; more are unlikely to be the emulator's fault


def log(text: str) -> None:
    sys.stderr.write(f"{time.strftime('%T')} {text}\n")


def measure(place: Place, methods: Sequence[str], output: Path) -> tuple[list[results.Trial], int]:
    """Run the trials, on new hosts after each crash of the guest. Return them, and the number of crashes.

    `output` is rewritten after each trial, so a failure late in the run keeps the earlier results. Raises LabError.
    """
    found: list[results.Trial] = []
    pending, crashes = {method: list(results.LOADS) for method in methods}, 0
    while any(pending.values()):
        try:
            with trials.bench(place, log) as bench:
                for method in [method for method in methods if pending[method]]:
                    with bench.protected(method):
                        while pending[method]:
                            found.append(bench.measure(method, pending[method][0]))
                            del pending[method][0]
                            output.write_text(json.dumps([asdict(trial) for trial in found], indent=1))
                            log(results.table(found[-1:]).splitlines()[-1])
        except trials.GuestCrashedError as error:
            crashes += 1
            if crashes > CRASHES_MAX:
                raise
            log(f"{error}; continuing on new hosts")
    return found, crashes


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="deploy/lab bench", description=__doc__)
    parser.add_argument("--method", action="append", choices=trials.METHODS, help="measure only these (default: all)")
    parser.add_argument("--into", type=Path, default=ROOT / ".state/real-guest", help="for results.json and plot.png")
    parser.add_argument("--compare", type=Path, metavar="JSON", help="print the differences from an earlier result")
    parser.add_argument("--record", action="store_true", help="update docs/reports/performance.md")
    args = parser.parse_args(arguments)
    earlier = [results.Trial(**trial) for trial in json.loads(args.compare.read_bytes())] if args.compare else []
    origin = f"Commit {report.commit()}. Emulated on {report.machine()}."
    methods = [method for method in trials.METHODS if method in (args.method or [method])]
    args.into.mkdir(parents=True, exist_ok=True)
    try:
        found, crashes = measure(Place.open(), methods, args.into / "results.json")
    except LabError as error:
        log(f"deploy/lab bench: {error}")
        return 1
    results.draw(found, args.into / "plot.png")
    sys.stdout.write(f"{results.table(found)}\n{results.differences(earlier, found) if earlier else ''}")
    log(f"wrote results.json and plot.png in {args.into}; crashes of the guest: {crashes}")
    if args.record:
        report.write_section("real_guest", f"{origin} Crashes of the guest: {crashes}.\n\n{results.table(found)}")
        results.draw(found, PLOT)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
