"""The command line of `deploy/lab tour`. Each step runs in a separate process, on separate hosts."""

from __future__ import annotations

import argparse
import multiprocessing
import os
import shutil
import signal
import sys
import time
import traceback
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from pathlib import Path

from tests.support.docs import report
from tests.support.lab import image, machine, requirements
from tests.support.lab.paths import ROOT, LabError, Place
from tests.support.tour import debian, execution, package, plan, results
from tests.support.tour.plan import Step
from tests.support.tour.site import HOST_CONFIGS, SUITE, Build, log, tour_name
from tests.support.tour.snapshots import Snapshots

TAIL = 25  # lines of each log that are printed after a failure; CI keeps no files
LINE = 300  # characters of each


def parser() -> argparse.ArgumentParser:
    top = argparse.ArgumentParser(
        prog="deploy/lab tour", description="Follow the guides on Xen hosts (docs/design/lab.md#the-tour)."
    )
    text = (
        "names, shell patterns, or files such as pair.py (default: each step without a result for the present sources)"
    )
    top.add_argument("steps", nargs="*", metavar="STEP", help=text)
    top.add_argument("--jobs", type=int, default=2, help="steps at a time, of 5 GiB each (default: %(default)s)")
    text = "processors of each host, and vCPUs of the guest; each has its own results (default: %(default)s)"
    top.add_argument("--cpus", type=int, choices=HOST_CONFIGS, default=1, help=text)
    top.add_argument("--fresh", action="store_true", help="first delete the snapshots")
    only = top.add_mutually_exclusive_group()
    only.add_argument("--list", action="store_true", help="print the steps and their results, and update the reports")
    only.add_argument("--build", action="store_true", help="only build the images and the package")
    only.add_argument(
        "--inspect", metavar="SNAPSHOT", help="run the hosts of STEP or STEP.failed, for `deploy/lab ssh`"
    )
    return top


def place_of(step: str, build: Build) -> Place:
    return Place.open(run=f"{tour_name(build.cpus)}/{step}")


def logs_of(step: str, build: Build) -> Path:
    return ROOT / ".state" / tour_name(build.cpus) / step


def record(place: Place, cpus: int, new: dict[str, results.Result]) -> None:
    """Store these results, and update the reports."""
    with place.locked("results"):
        file, steps = results.file_of(cpus), plan.all_steps(cpus)
        known = results.load(file)
        results.store(known | {name: result.after(known.get(name)) for name, result in new.items()}, steps, file)
        report.write_sections(report.EVIDENCE, results.evidence_sections(cpus))
        report.write_sections(report.PERFORMANCE, results.performance_sections())


def run_step(name: str, build: Build, commit: str) -> None:
    """The body of a step's process. An interrupted step has no result."""
    os.setsid()  # Ctrl-C would fail its commands
    steps, logs, began = plan.all_steps(build.cpus), logs_of(name, build), time.monotonic()
    (step,) = plan.select(steps, [name])
    place = place_of(name, build)
    with place.locked(f"step-{name}-{build.cpus}"):
        shutil.rmtree(logs, ignore_errors=True)
        logs.mkdir(parents=True)
        with (logs / "transcript.log").open("w") as file:
            for stream in (sys.stdout, sys.stderr):
                os.dup2(file.fileno(), stream.fileno())
        try:
            notes = execution.execute(step, place, build, logs, keep=any(each.after == step for each in steps))
            passed = True
        except Exception:  # noqa: BLE001 (any failure is the result of the step)
            traceback.print_exc()
            notes, passed = [], False
    seconds = round(time.monotonic() - began)
    result = results.Result(passed=passed, commit=commit, package=build.package.name, seconds=seconds, notes=notes)
    record(place, build.cpus, {name: result})
    sys.exit(not passed)


def run_steps(chosen: Sequence[Step], build: Build, snapshots: Snapshots, jobs: int) -> Counter[str]:
    """Return the number of steps with each outcome."""
    waiting, commit = plan.with_prerequisites(chosen, snapshots), package.commit()
    running: dict[Step, BaseProcess] = {}
    outcomes: Counter[str] = Counter()
    try:
        while True:
            while len(running) < jobs and (step := plan.next_step(waiting, running, snapshots)):
                log(f"{step.name}: started; logs in {os.path.relpath(logs_of(step.name, build))}")
                waiting.remove(step)
                process = multiprocessing.get_context("spawn").Process(target=run_step, args=(step.name, build, commit))
                process.start()
                running[step] = process
            if not running:
                break
            ended = wait([each.sentinel for each in running.values()])
            for step in [step for step, each in running.items() if each.sentinel in ended]:
                running[step].join()
                outcomes[print_outcome(step, build, passed=running.pop(step).exitcode == 0)] += 1
    finally:
        for step, each in running.items():
            each.kill()
            each.join()
            machine.down(place_of(step.name, build))
    for step in waiting:
        log(f"{step.name}: not run, because an earlier step has left no snapshot")
        outcomes["not run"] += 1
    return outcomes


def print_outcome(step: Step, build: Build, *, passed: bool) -> str:
    outcome = "passed" if passed else "failed"
    if not passed:
        logs = logs_of(step.name, build)
        for file in [*logs.glob("*-journal.log"), *logs.glob("transcript.log")]:
            lines = file.read_text(errors="replace").splitlines()[-TAIL:]
            sys.stdout.writelines(f"    {file.stem}: {line[:LINE]}\n" for line in lines)
    log(f"{step.name}: {outcome}")
    return outcome


def main(argv: Sequence[str] | None = None) -> int:
    arguments, place, began = parser().parse_args(argv), Place.open(), time.monotonic()
    steps = plan.all_steps(arguments.cpus)
    chosen = plan.select(steps, arguments.steps)
    if arguments.list:
        record(place, arguments.cpus, {})
        sys.stdout.write(results.step_table(*results.reported(arguments.cpus)))
        return 0
    if reason := requirements.unsupported_reason():
        raise LabError(reason)
    requirements.install()
    images = image.ensure(place, SUITE, log), debian.ensure(place, log)
    build = Build(*images, package.ensure(place, log), arguments.cpus)
    snapshots = Snapshots(place, build)
    if arguments.fresh:
        snapshots.delete_all()
    if arguments.build:
        return 0
    if arguments.inspect:
        if arguments.inspect not in snapshots:
            raise LabError(f"there is no snapshot {arguments.inspect}. Run that step first.")
        with execution.restored(place, build, arguments.inspect, place.run), suppress(KeyboardInterrupt):
            log("Use `deploy/lab ssh a`. Ctrl-C deletes these hosts.")
            signal.pause()
        return 0
    known = {} if chosen or arguments.fresh else results.load(results.file_of(build.cpus))
    done = {name: result for name, result in known.items() if result.package == build.package.name}
    outcomes = run_steps(chosen or [each for each in steps if each.name not in done], build, snapshots, arguments.jobs)
    outcomes.update("passed" if result.passed else "failed" for result in done.values())
    summary = ", ".join(f"{count} {outcome}" for outcome, count in outcomes.items())
    sys.stdout.write(f"===== {summary} in {time.monotonic() - began:.0f}s =====\n")
    return int(bool(outcomes["failed"] or outcomes["not run"]))
