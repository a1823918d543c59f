"""The event hook, with real programs. The tests call poll() themselves, except where the thread matters."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.daemon import event_hook, history
from checkpointd.daemon.event_hook import EventHook
from checkpointd.daemon.history import Command, StateChange
from tests.support.harness.processes import until

LATER = 2.0**32  # a Unix time
RECORD = 'cat >>"$0/received"'


class Host:
    def __init__(self, directory: Path) -> None:
        self.directory, self.failures, self._count = directory, 0, 0

    def hook(self, script: str = RECORD, command: Sequence[str] = ()) -> EventHook:
        return EventHook(command or ("/bin/sh", "-c", script, str(self.directory)), self.directory, self._failed)

    def _failed(self) -> None:
        self.failures += 1

    def add(self, *states: str, time: float = LATER, guest: str = "web") -> None:
        for state in states:
            self._count += 1
            event = StateChange("secondary", guest, "uuid", "standby", state, "Why.", time + self._count)
            history._append(history.files(self.directory)[1], event)

    def received(self) -> list[str]:
        return [json.loads(line)["state"] for line in self.text("received").splitlines()]

    def text(self, name: str) -> str:
        return (self.directory / name).read_text() if (self.directory / name).exists() else ""


@pytest.fixture
def host(tmp_path: Path) -> Host:
    """A host on which a hook has run before."""
    host = Host(tmp_path)
    host.hook().poll()
    return host


def test_new_hook_receives_each_later_event_once_and_in_order(tmp_path: Path) -> None:
    host = Host(tmp_path)
    hook = host.hook()
    for states in (("old",), ("a", "b"), (), ("c",)):
        host.add(*states)
        hook.poll()
    assert host.received() == ["a", "b", "c"]


def test_hook_receives_the_events_that_history_shows(host: Host) -> None:
    command = StateChange(
        "command", "web", "", "", "exited", "", LATER, command=Command(user="u", host="h", arguments=())
    )
    host.add("active")
    assert history.add_command(host.directory, command) == ""
    host.hook().poll()
    shown = [json.loads(json.dumps(history.encode(each))) for each in history.read_with_commands(host.directory)]
    assert list(map(json.loads, host.text("received").splitlines())) == shown
    assert len(shown) == 2


def test_command_that_ends_after_later_events_is_passed_again_with_its_outcome(host: Host) -> None:
    hook = host.hook()
    started = StateChange(
        "command", "", "", "", "started", "", LATER, command=Command(user="u", host="h", arguments=())
    )
    history.add_command(host.directory, started)
    host.add("active")
    hook.poll()
    history.add_command(host.directory, replace(started, state="exited"))
    hook.poll()
    assert host.received() == ["started", "active", "exited"]


def test_variables_have_one_printable_line_each(host: Host) -> None:
    host.add("active", guest="web\nBcc: x\0$(id)")
    host.hook('env | grep ^CHECKPOINTD_EVENT_ | sort >"$0/env"').poll()
    assert host.text("env").replace("CHECKPOINTD_EVENT_", "").splitlines() == [
        "CODE=",
        "GUEST=web Bcc: x $(id)",
        "ROLE=secondary",
        "STATE=active",
        "TEXT=web Bcc: x $(id), secondary: standby -> active: Why.",
    ]


def test_program_has_a_low_priority_and_is_killed_first_without_memory(host: Host) -> None:
    host.add("active")
    host.hook('(nice; cat /proc/self/oom_score_adj) >"$0/priority"').poll()
    assert host.text("priority").split() == [str(max(event_hook.NICE, os.nice(0))), "1000"]


def test_events_while_the_agent_is_down_are_passed_by_the_next_one(host: Host) -> None:
    host.add("a")
    host.hook().poll()
    host.add("b")
    host.hook().poll()
    assert host.received() == ["a", "b"]


def test_hook_that_was_removed_receives_no_events_of_the_time_without_it(host: Host) -> None:
    EventHook(None, host.directory, lambda: None).start()
    host.add("a")
    host.hook().poll()
    assert host.received() == []


def test_step_of_the_clock_loses_and_repeats_nothing(host: Host) -> None:
    hook = host.hook()
    host.add("a")
    hook.poll()
    host.add("z", time=0)
    host.add("b")
    host.add("c", time=10)
    hook.poll()
    assert host.received() == ["a", "z", "b", "c"]


def test_rotation_loses_and_repeats_nothing(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "FILE_LIMIT", 600)
    hook, states = host.hook(), [f"s{number}" for number in range(15)]
    for start in range(0, len(states), 3):
        host.add(*states[start : start + 3])
        hook.poll()
    assert host.received() == states


def test_hook_that_falls_behind_the_rotation_gets_the_rest_and_a_warning(
    host: Host, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(history, "FILE_LIMIT", 600)
    hook = host.hook()
    host.add("first")
    hook.poll()
    host.add(*(f"s{number}" for number in range(15)))
    hook.poll()
    assert host.received() == ["first", *(each.state for each in history.read(host.directory))]
    assert "may have missed events" in caplog.text


def test_incomplete_line_is_passed_when_it_is_complete(host: Host) -> None:
    host.add("a", "b")
    hook, file = host.hook(), history.files(host.directory)[1]
    content = file.read_bytes()
    for length in (len(content) - 20, len(content)):
        file.write_bytes(content[:length])
        hook.poll()
    assert host.received() == ["a", "b"]


@pytest.mark.parametrize("content", [b"", b"{", b'{"state_version":99}', b'{"state_version":1,"history.jsonl":3}'])
def test_unusable_position_does_not_stop_the_hook(host: Host, content: bytes) -> None:
    (host.directory / event_hook.POSITIONS).write_bytes(content)
    hook = host.hook()
    hook.poll()
    host.add("a")
    hook.poll()
    assert host.received() == ["a"]


def test_position_that_cannot_be_stored_does_not_stop_the_hook(host: Host, caplog: pytest.LogCaptureFixture) -> None:
    (host.directory / f"{event_hook.POSITIONS}.new").mkdir()
    hook = host.hook()
    for state in "ab":
        host.add(state)
        hook.poll()
    assert (host.received(), caplog.text.count("Cannot follow the history")) == (["a", "b"], 1)


@pytest.mark.expiring("daemon.event_hook.RUN_TIMEOUT", after=0.2)
@pytest.mark.parametrize("script", ["exec sleep 600", "trap '' TERM; kill -STOP $$", "yes"])
def test_program_that_does_not_end_is_killed(host: Host, script: str, caplog: pytest.LogCaptureFixture) -> None:
    host.add("a", "b")
    host.hook(script).poll()
    assert (host.failures, caplog.text.count("timed out")) == (2, 2)
    assert len(caplog.text) < 4 * event_hook.TEXT_LIMIT


@pytest.mark.parametrize("fault", ["echo No route to host >&2; exit 75", "echo No route to host; kill -9 $$"])
def test_failure_is_logged_and_later_events_follow(host: Host, fault: str, caplog: pytest.LogCaptureFixture) -> None:
    host.add("a", "b")
    host.hook(f'if [ "$CHECKPOINTD_EVENT_STATE" = a ]; then {fault}; fi; {RECORD}').poll()
    assert (host.failures, host.received()) == (1, ["b"])
    assert ': No route to host. The event "web, secondary: standby -> a: Why."' in caplog.text


def test_missing_program_is_logged_without_its_arguments(host: Host, caplog: pytest.LogCaptureFixture) -> None:
    host.add("a")
    host.hook(command=("/nonexistent/hook", "secret-token")).poll()
    assert (host.failures, "/nonexistent/hook" in caplog.text, "secret-token" in caplog.text) == (1, True, False)


def test_event_that_the_agents_exit_interrupts_is_passed_again(host: Host) -> None:
    with host.hook(f'{RECORD}; [ "$CHECKPOINTD_EVENT_STATE" = a ] || exec sleep 600') as hook:
        host.add("a", "b", "c")
        hook.start()
        until(lambda: host.text("received").count("\n") == 2, "the second event")
    host.hook().poll()
    assert (host.received(), host.failures) == (["a", "b", "b", "c"], 0)
