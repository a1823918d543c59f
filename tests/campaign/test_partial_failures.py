"""`protected` is true under partial failures (tests/support/chaos/partial_failures.py).

    deploy/test --campaign tests/campaign/test_partial_failures.py -k random

runs 200 rounds, and writes the result to the campaign report. It uses the real clock, and needs an idle machine.
"""

from __future__ import annotations

import datetime as dt
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.support import ROOT
from tests.support.chaos.operators.machines import WITH_PARENT, unsupported_reason
from tests.support.chaos.partial_failures import DIRECTED, FAULTS, OWNER, STANDBY, Part
from tests.support.docs.report import commit, machine, write_section

pytestmark = pytest.mark.campaign

ROUNDS = 200
SEED = 1


def run(rounds: Sequence[str], clusters: int) -> list[dict[str, Any]]:
    """Run these rounds on so many clusters at once. Print each result as it arrives, and return them all."""
    if reason := unsupported_reason():
        pytest.skip(reason)
    directory, results = tempfile.mkdtemp(prefix="rounds", dir="/tmp"), []  # it must outlast deploy/test
    command = [*WITH_PARENT, sys.executable, "-m", "tests.support.chaos.partial_failures", f"--seed={SEED}", directory]
    environment = {"PYTHONPATH": str(ROOT), "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}

    def work(_: int) -> None:
        with subprocess.Popen([*command, *rounds], env=environment, stdout=subprocess.PIPE) as process:
            for result in map(json.loads, process.stdout or ()):
                results.append(result)
                verdict = "".join(
                    f"\n  VIOLATION in {directory}/{result['name']}: {text}" for text in result["violations"]
                )
                facts = f"{result['plan']['faults']}, {result['seconds']} s, stall {result['stall']}"
                os.write(1, f"{len(results)}/{len(rounds)}: round {result['name']}: {facts}{verdict}\n".encode())

    with ThreadPoolExecutor(clusters) as pool:
        list(pool.map(work, range(clusters)))
    assert len(results) == len(rounds)
    return results


def violations(results: Sequence[dict[str, Any]]) -> list[str]:
    return [f"round {each['name']}: {text}" for each in results for text in each["violations"]]


def stall_table(results: Sequence[dict[str, Any]]) -> str:
    stalls: dict[str, dict[str, list[float]]] = defaultdict(lambda: {OWNER: [], STANDBY: []})
    for result in results:
        (name, host), *further = result["plan"]["faults"]
        if not further and result["stall"] is not None:
            has_second = FAULTS[name].part is Part.LINK and result["plan"]["links"] > 1
            stalls[name + has_second * ", with a second link"][host].append(result["stall"])

    def cell(values: list[float]) -> str:
        return f"{statistics.median(values):.1f} / {max(values):.1f} ({len(values)})" if values else ""

    return (
        "The client's longest wait after a single fault, in seconds: median / maximum (rounds).\n\n"
        "| fault | on the owner | on the standby |\n|---|---:|---:|\n"
    ) + "".join(f"| {name} | {cell(row[OWNER])} | {cell(row[STANDBY])} |\n" for name, row in sorted(stalls.items()))


def report(results: Sequence[dict[str, Any]], clusters: int, minutes: float) -> str:
    cuts = Counter(each["plan"]["victim"] for each in results if each["promised"])
    blocked = Counter(code for each in results for code in each["blocked"])
    rows = {
        "rounds": f"{len(results)}; {sum(len(each['plan']['faults']) > 1 for each in results)} with two faults",
        "power cuts after `protected`": f"{cuts['host']} of the owner, {cuts['standby']} of the standby",
        "moves": sum(each["moves"] for each in results),
        "moves without a cause": sum(each["moves_without_cause"] for each in results),
        "advice followed": ", ".join(f"`{code}` {count}" for code, count in sorted(blocked.items())),
        "violations": len(violations(results)),
    }
    table = "".join(f"| {name} | {value} |\n" for name, value in rows.items())
    return (
        f"{dt.datetime.now(dt.UTC).date()}, {commit()}, seed {SEED}, {clusters} clusters at once, {minutes:.0f} "
        f"minutes. Machine: {machine()}.\n\n| | |\n|---|---|\n{table}\n{stall_table(results)}"
    )


def test_directed_rounds_have_no_violation(capsys: pytest.CaptureFixture[str], pytestconfig: pytest.Config) -> None:
    with capsys.disabled():
        assert violations(run(list(DIRECTED), pytestconfig.getoption("--clusters", 1))) == []


def test_random_rounds_have_no_violation(capsys: pytest.CaptureFixture[str], pytestconfig: pytest.Config) -> None:
    count, clusters = ROUNDS // pytestconfig.getoption("--one-in", 1), pytestconfig.getoption("--clusters", 1)
    with capsys.disabled():
        began = time.monotonic()
        results = run([str(number) for number in range(count)], clusters)
        text = report(results, clusters, (time.monotonic() - began) / 60)
        sys.stdout.write(text)
    if count == ROUNDS:
        write_section("partial-failures", text)
    assert violations(results) == []
    assert {each["plan"]["victim"] for each in results if each["promised"]} == {"host", "standby"} or count < ROUNDS
