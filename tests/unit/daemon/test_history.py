"""The history file: rotation, concurrent writers and a full disk. Also crash reports."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.cli import main
from checkpointd.daemon import history
from checkpointd.daemon.crash_report import EVENTS_KEPT, ROUTINE_EVENTS_KEPT, CrashReport, EventTrace
from checkpointd.daemon.history import HistoryWriter, StateChange
from checkpointd.util.errors import HypervisorError

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
EVENT = StateChange("secondary", "shop", UUID, "promoting", "active", "its host is lost", 1_700_000_000.5)


def write(directory: Path, *events: StateChange) -> None:
    with HistoryWriter(directory) as writer:
        for event in events:
            writer.add(event)


def test_read_after_a_step_of_the_clock_keeps_the_order_without_repetitions(tmp_path: Path) -> None:
    later = replace(EVENT, time=EVENT.time - 9, state="ended", guest="ünï\ncode")
    write(tmp_path / "new" / "directory", EVENT, later, replace(EVENT, recorded=False))
    assert history.read(tmp_path / "new" / "directory") == [EVENT, later]
    assert history.last_of("secondary", tmp_path / "new" / "directory") == {UUID: later}
    assert history.read(tmp_path / "nowhere") == []


def test_rotation_keeps_the_last_events_in_bounded_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fdatasync", lambda file: None)
    long = replace(EVENT, guest="g" * 256, reason="r" * 5000)
    count = 3 * history.FILE_LIMIT // history.TEXT_LIMIT
    for number in range(count):
        history._append(tmp_path / "history.jsonl", replace(long, time=float(number)))
    assert [event.time for event in history.read(tmp_path)] == [float(count - 1000 + n) for n in range(1000)]
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 2.1 * history.FILE_LIMIT


def test_truncated_line_loses_only_itself(tmp_path: Path) -> None:
    write(tmp_path, EVENT)
    with (tmp_path / "history.jsonl").open("ab") as file:
        file.write(b'{"role": "primary", "gue')
    write(tmp_path, EVENT)
    with (tmp_path / "history.jsonl").open("ab") as file:
        file.write(b'\n[]\n3\n{"time": "x"}\n\xff\n' + b"[" * 50_000 + b"\n")
    assert history.read(tmp_path) == [EVENT, EVENT]


def test_full_disk_is_logged_once_and_writing_resumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", Mock(side_effect=OSError(28, "No space left on device")))
        write(tmp_path, EVENT, EVENT)
    assert caplog.text.count("No space left") == 1
    write(tmp_path, EVENT)
    assert history.read(tmp_path) == [EVENT]


def test_concurrent_writers_lose_no_event(tmp_path: Path) -> None:
    """The file is rotated during the writes."""
    script = f"""
import sys
from dataclasses import replace
from pathlib import Path
from checkpointd.daemon import history
history.FILE_LIMIT = 40_000
history.os.fdatasync = lambda file: None
event = history.StateChange("primary", sys.argv[1], "u", "a", "b", "r" * 100)
for number in range(60):
    history._append(Path({str(tmp_path)!r}) / "history.jsonl", replace(event, time=float(number)))
"""
    writers = [subprocess.Popen([sys.executable, "-c", script, str(name)]) for name in range(4)]
    assert [writer.wait() for writer in writers] == [0] * 4
    found = history.read(tmp_path)
    assert sorted((event.guest, event.time) for event in found) == [
        (str(name), float(number)) for name in range(4) for number in range(60)
    ]


def test_concurrent_rotation_is_not_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "FILE_LIMIT", 1)
    path = tmp_path / "history.jsonl"

    def put_away(file: int, how: int) -> None:
        path.rename(tmp_path / "history.old.jsonl")

    monkeypatch.setattr("fcntl.flock", put_away)
    history._append(path, EVENT)
    monkeypatch.undo()
    assert history.read(tmp_path) == [EVENT]


def test_history_command_prints_and_filters_events(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write(tmp_path, EVENT, replace(EVENT, guest="", uuid="other", reason=""))
    arguments = ["history", "--state-dir", str(tmp_path)]
    assert main.main([*arguments, "shop"]) == 0
    assert capsys.readouterr().out == ("2023-11-14 22:13:20Z  shop, secondary: promoting -> active: its host is lost\n")
    assert main.main([*arguments, "--json", UUID]) == 0
    document = json.loads(capsys.readouterr().out)
    assert [event["state"] for event in document["events"]] == ["active"]
    assert main.main(arguments) == 0
    assert "other, secondary: promoting -> active\n" in capsys.readouterr().out
    (tmp_path / "history.jsonl").unlink()
    (tmp_path / "history.jsonl").mkdir()
    assert main.main(arguments) == 1
    assert "Cannot read the history" in capsys.readouterr().err


def test_crash_report_contains_recent_events(tmp_path: Path) -> None:
    trail = EventTrace()
    for number in range(3 * EVENTS_KEPT):
        trail.record(f"event {number}", [f"step {number}"] if number % 2 else [], "syncing")
    assert len(trail.lines(routine=False)) == EVENTS_KEPT
    path = tmp_path / "failure.txt"
    with pytest.raises(ZeroDivisionError), CrashReport(path, lambda: {"state": "syncing"}, lambda: {"shop": trail}):
        _ = 1 // 0
    text = path.read_text()
    for part in ("ZeroDivisionError", '"state": "syncing"', "last events of shop", f"step {3 * EVENTS_KEPT - 1}"):
        assert part in text
    assert "event 0'" not in text


def test_trace_keeps_the_last_routine_events_of_each_type_in_order() -> None:
    trace = EventTrace()
    trace.record("hello", [], "syncing")
    trace.record(0.5, [], "syncing")
    for tick in range(EVENTS_KEPT):
        trace.record(tick, [], "syncing")
    trace.record("ack", [], "protected")
    ticks = map(str, range(EVENTS_KEPT)[-ROUTINE_EVENTS_KEPT:])
    assert [line.split()[-1] for line in trace.lines()] == ["'hello'", "0.5", *ticks, "'ack'"]


def test_crash_report_skips_expected_errors_and_never_masks_one(tmp_path: Path) -> None:
    with pytest.raises(HypervisorError), CrashReport(tmp_path / "failure.txt", dict, dict):
        raise HypervisorError("no Xen")
    with pytest.raises(KeyError), CrashReport(tmp_path / "no" / "directory", dict, dict):
        raise KeyError("the error itself is what matters")
    assert list(tmp_path.iterdir()) == []
