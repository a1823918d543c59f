"""Measures what protection costs a real Xen guest and its clients, on two lab hosts in virtual time."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from itertools import groupby
from pathlib import Path

from tests.bench.real_guest import plan, results, trials
from tests.bench.real_guest.plan import Case
from tests.support.docs import report
from tests.support.lab import emulator
from tests.support.lab.paths import ROOT, LabError, Place

FAILURES_MAX = 3  # in one run; more are unlikely to be the emulator's fault


def log(text: str) -> None:
    sys.stderr.write(f"{time.strftime('%T')} {text}\n")


def measure(hosts: trials.Hosts, cases: Sequence[Case], output: Path) -> int:
    """Measure the cases, and add each trial to `output` at once. Repeat a failed trial with a new guest.

    Returns the number of failures. Raises LabError if there are more than FAILURES_MAX.
    """
    pending, failures = list(cases), 0
    while pending:
        kind = pending[0].guest
        log(f"booting the {kind} guest")
        try:
            with hosts.guest(kind) as bench:
                for method, group in groupby([case for case in pending if case.guest == kind], lambda c: c.method):
                    bench.protect(method)
                    for case in group:
                        trial = bench.measure(case)
                        results.add(output, trial)
                        pending.remove(case)
                        summary = isinstance(trial, results.Trial) and results.summary(trial)
                        log(f"{method}, {case.load}, {case.clients} clients: {summary or 'measured'}")
        except LabError as error:
            failures += 1
            if failures > FAILURES_MAX:
                raise
            log(f"a trial has failed: {error}")
    return failures


def record(output: Path, remarks: str) -> None:
    """Replace those tables of the performance report for which `output` has trials. `remarks` follow each."""
    for name, (text, origins) in results.tables(output).items():
        commits = " and ".join(dict.fromkeys(commit for _, commit in origins))
        report.record_benchmark(name, text + f"\n{remarks}" * bool(remarks), "deploy/lab bench", commits)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="deploy/lab bench", description=__doc__)
    only = "measure only these (default: all)"
    parser.add_argument("--guest", action="append", choices=plan.GUESTS, help=only)
    methods = [*plan.METHODS, plan.SUSPEND_ONLY, plan.XL_REMUS, plan.DISKS, plan.DRBD]
    parser.add_argument("--method", action="append", choices=methods, help=only)
    parser.add_argument("--load", action="append", choices=[*plan.CLIENTS, *plan.WORKLOADS], help=only)
    parser.add_argument("--clients", action="append", type=int, metavar="N", help=only)
    into = "directory for results.json, which keeps the earlier trials that are not repeated"
    parser.add_argument("--into", type=Path, default=ROOT / ".state/real-guest", help=into)
    parser.add_argument("--compare", type=Path, metavar="JSON", help="print the differences from an earlier result")
    parser.add_argument("--record", action="store_true", help="update docs/reports/performance.md")
    args = parser.parse_args(arguments)
    cases = plan.CASES
    for field in Case._fields:
        if chosen := getattr(args, field):
            cases = [case for case in cases if getattr(case, field) in chosen]
    if not cases:
        parser.error("no trial matches this selection")
    earlier = results.read(args.compare) if args.compare else {}
    if args.compare and not earlier:
        parser.error(f"{args.compare} has no results")
    args.into.mkdir(parents=True, exist_ok=True)
    try:
        with trials.hosts(Place.open(), log) as hosts:
            failures = measure(hosts, cases, args.into / "results.json")
    except LabError as error:
        log(f"deploy/lab bench: {error}")
        return 1
    output = args.into / "results.json"
    tables = [text for text, _ in results.tables(output).values()]
    sys.stdout.write("\n".join([*tables, results.differences(earlier, results.read(output))]))
    log(f"wrote {output}; failed trials: {failures}")
    if args.record:
        remarks = f"Trials that failed in the last run, and were repeated: {failures}.\n" * bool(failures)
        record(output, remarks + "The emulator was not patched.\n" * (not emulator.patched(Place.open())))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
