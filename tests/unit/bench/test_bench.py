"""The bench: turns and ratios, its rival's stream, and that each scenario runs. Never how long anything takes."""

from __future__ import annotations

import json
import os
import random
import threading
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.bench import downtime, plots, report, xl_remus
from checkpointd.bench.background import repeating
from checkpointd.bench.baselines import Copies, scattered
from checkpointd.bench.engine import BenchError
from checkpointd.bench.guests import DOMID, Guest
from checkpointd.bench.interleave import Figure, Goal, Spread, compare, in_turns
from checkpointd.bench.lib import ffi
from checkpointd.bench.machine import this_machine
from checkpointd.bench.null_domain import Standin
from checkpointd.bench.scenarios import NAMES
from checkpointd.cli.main import main
from checkpointd.hypervisor.xen.recovery.cleanup import DomainState, XenDomainOps
from checkpointd.util.errors import UsageError
from tests.support.rigs import device_model
from tests.support.rigs.network import lacking

PAGE = 4096
UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"


def test_a_spread_is_of_the_whole_series() -> None:
    spread = Spread.of([5.0, 1.0, 4.0, 2.0, 3.0])
    assert spread == Spread(median=3.0, low=2.0, high=4.0, least=1.0, most=5.0, n=5)
    assert Spread.of([7.0]) == Spread(7.0, 7.0, 7.0, 7.0, 7.0, 1)
    assert Spread.of([1.0, 2.0]).median == 1.5


def test_ways_take_turns_and_each_is_first_as_often_as_the_others() -> None:
    said: list[str] = []

    def way(name: str) -> float:
        said.append(name)
        return len(said)

    ways = {name: partial(way, name) for name in "abc"}
    found = in_turns(ways, 3, between=lambda: said.append("-"))
    assert "".join(said) == "-a-b-c-b-c-a-c-a-b"
    assert {name: len(values) for name, values in found.items()} == {"a": 3, "b": 3, "c": 3}


def test_the_ratio_is_taken_turn_by_turn() -> None:
    """A machine that is twice as slow in one turn changes no ratio."""
    figure = compare("x", "ms", [1e6, 2e6, 1e6], "y", [2e6, 4e6, 2e6], Goal(0.5), scale=1e-6)
    assert figure.ratio is not None
    assert (figure.ratio.least, figure.ratio.most) == (0.5, 0.5)
    assert figure.ours.most == 2.0
    assert figure.met is True


@pytest.mark.parametrize(
    ("goal", "value", "met"), [(Goal(1.0), 1.0, True), (Goal(1.0), 1.01, False), (Goal(1.0, least=True), 0.99, False)]
)
def test_a_goal_is_met_or_missed(goal: Goal, value: float, met: bool) -> None:
    figure = Figure("x", "ms", Spread.of([value]), goal=goal)
    assert figure.met is met
    assert figure.as_dict()["goal"] == str(goal)
    assert ("MISSED" in report.line(figure)) is not met


def test_scattered_pages_are_ascending_and_within_the_guest() -> None:
    for count in (1, 7, 100):
        pfns = scattered(random.Random(3), 100, count)
        assert pfns == sorted(set(pfns))
        assert len(pfns) == count
        assert pfns[-1] < 100


def test_a_guest_that_does_not_fit_this_machine_is_told() -> None:
    with pytest.raises(BenchError, match="MiB are free"):
        Standin(1 << 30)


def test_copies_are_of_the_pages_asked_for() -> None:
    with Standin(1 << 10) as domain, closing(Copies(domain, 4)) as copies:

        def guest(pfn: int) -> bytes:
            return bytes(ffi.buffer(domain.memory + pfn * PAGE, PAGE))

        before = {pfn: guest(pfn) for pfn in (1, 5, 7, 8, 9, 10, 11, 40)}
        assert copies.scattered([1, 5, 9, 11]) > 0
        assert copies.content() == b"".join(before[pfn] for pfn in (1, 5, 9, 11))
        assert copies.one(7, 4) > 0
        assert copies.content() == b"".join(before[pfn] for pfn in (7, 8, 9, 10))
        assert copies.back([40, 1]) > 0
        assert (guest(40), guest(1), guest(5)) == (before[7], before[8], before[5])


@pytest.mark.parametrize("name", NAMES)
def test_each_scenario_runs(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    if name == "network" and (why := lacking()):
        pytest.skip(why)
    if name == "emulator" and (why := device_model.missing()):
        pytest.skip(why)
    assert main(["bench", "--smallest", "--json", name]) == 0
    check_figures(name, capsys.readouterr().out)


def test_a_guest_that_runs_here_is_measured_and_runs_on(capsys: pytest.CaptureFixture[str]) -> None:
    """The guest is named by its --domid. On Xen, with `remus`: tests/system/xen/test_bench.py."""
    with Guest("kv", "16MiB") as guest:
        words = ["--domid", str(DOMID), "--run-dir", str(guest.rig.run_dir)]
        assert main(["bench", "--smallest", "--json", *words]) == 0
        check_figures("domain", capsys.readouterr().out)
        assert main(["bench", "remus", *words]) == 1
        assert "run this in the dom0 of a Xen host" in capsys.readouterr().err
        guest.client().set("its output", "is open")


XL = """#!/bin/sh
for sink; do :; done
mkfifo $0.never-written
sh -c "$sink" >/dev/null $INPUT
exit 1
"""


@pytest.mark.parametrize("by_itself", [True, False])
def test_a_guest_is_let_go_however_xl_remus_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, by_itself: bool
) -> None:
    """xl's helper leaves the dirty log on, and may leave the guest suspended. Nobody else would undo that."""
    xl = tmp_path / "xl"
    xl.write_text(XL.replace("$INPUT", "</dev/null" if by_itself else "<>$0.never-written"))
    xl.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    ops = Mock(spec=XenDomainOps)
    ops.query.return_value = DomainState(UUID, suspended=False, ended=None)
    let_go: list[int] = []
    monkeypatch.setattr(xl_remus, "XenDomainOps", lambda: ops)
    monkeypatch.setattr(xl_remus, "recover", lambda _, domid, *__, **___: let_go.append(domid))
    guest = Mock(spec=["info", "run_dir", "ended"], info=Mock(domid=4, uuid=UUID), run_dir=tmp_path)
    with ExitStack() as stack:
        if by_itself:
            stack.enter_context(pytest.raises(BenchError, match="has ended"))
        check = stack.enter_context(xl_remus.replicating(guest, 0.2, 60.0))
        check()
        while by_itself:
            check()
    assert let_go == [4]
    assert guest.ended is None


def test_stops_are_counted_once_they_are_over(monkeypatch: pytest.MonkeyPatch) -> None:
    stands = iter([*[False] * downtime.LOOKS, False, True, True, False, False, True, False, True])
    monkeypatch.setattr(downtime, "open_libs", lambda: None)
    monkeypatch.setattr(downtime.Stops, "stands", lambda _: next(stands))
    seen = downtime.Stops(4)
    for _ in range(8):
        seen.look()
    assert seen.so_far() == 2
    assert seen.mean(0, 2) > 0
    with pytest.raises(BenchError, match="no stop was seen"):
        seen.mean(2, 1)


def test_what_goes_on_meanwhile_is_repeated_and_its_fault_is_told() -> None:
    done = threading.Semaphore(0)
    with repeating(done.release, 0.0):
        for _ in range(3):
            assert done.acquire(timeout=60)

    begun = threading.Event()

    def fail() -> None:
        begun.set()
        raise BenchError("it went wrong")

    with pytest.raises(BenchError, match="it went wrong"), repeating(fail, 0.0):
        assert begun.wait(60)


def check_figures(name: str, printed: str) -> None:
    document = json.loads(printed)
    assert document["schema"] == report.SCHEMA
    assert document["machine"]["last_level_cache"] > 0
    assert 0 <= document["stolen"][name] < 1
    figures = document["scenarios"][name]
    assert figures
    for figure in figures:
        assert figure["ours"]["n"] > 0
        if figure["ratio"]:
            assert figure["ratio"]["median"] > 0


def test_a_scenario_that_is_none_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["bench", "pause", "speed"]) == 2
    assert "no scenario speed; there are pause" in capsys.readouterr().err


def test_a_scenario_wants_a_guest_or_none(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["bench", "domain"]) == 2
    assert "say which with --domid N" in capsys.readouterr().err
    assert main(["bench", "pause", "--domid", "4"]) == 2
    assert "leave --domid away" in capsys.readouterr().err


def test_a_report_has_a_row_for_each_figure() -> None:
    figures = [compare("two", "ms", [1.0], "other", [2.0], Goal(0.1)), Figure("one", "ms", Spread.of([1.0]))]
    text = report.as_markdown(figures, this_machine(), 0.034)
    assert "| two | 1 (1 to 1) ms | other | 2 (2 to 2) ms | 0.5 (0.5 to 0.5) | <= 0.1 | **missed** |" in text
    assert "| one | 1 (1 to 1) ms |  |  |  |  |  |" in text
    assert "Its host took 3.4% of its processors' time meanwhile." in text


def test_a_report_goes_into_its_place(tmp_path: Path) -> None:
    path = tmp_path / "performance.md"
    path.write_text("a\n<!-- pause: begin -->\nold\n<!-- pause: end -->\nb\n", encoding="utf-8")
    for _ in range(2):
        report.put_section(path, "pause", "new\n")
        assert path.read_text(encoding="utf-8") == ("a\n<!-- pause: begin -->\nnew\n<!-- pause: end -->\nb\n")
    with pytest.raises(UsageError, match="has no lines `<!-- fixed: begin -->`"):
        report.put_section(path, "fixed", "new\n")


def test_plots_are_of_what_has_a_size(tmp_path: Path) -> None:
    figures = [
        compare("x", "us/page", [1.0, 2.0], "memcpy", [2.0, 2.0], pages=pages, kind="scattered")
        for pages in (2_000, 200)
    ]
    other = [Figure("y", "ms", Spread.of([1.0]))]
    (made,) = plots.draw(tmp_path / "plots", {"pause": figures, "latency": other})
    assert made == tmp_path / "plots" / "pause.png"
    assert made.read_bytes().startswith(b"\x89PNG")
    assert plots._lines(figures, "pages") == {
        "checkpointd scattered": [(200, figures[1].ours), (2_000, figures[0].ours)],
        "memcpy": [(200, figures[1].other), (2_000, figures[0].other)],
    }
