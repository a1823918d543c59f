"""`checkpointd status`, beside stand-ins for daemons that say what the test wants."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.admin import daemons as fleet
from checkpointd.cli import main, status
from checkpointd.daemon import registry
from checkpointd.daemon.control import ControlServer
from checkpointd.daemon.registry import Registration
from checkpointd.ha.ownership import Ownership, VolumeContent, VolumeRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.util.errors import DaemonError, NoSuchDomainError, ProtectionLostError
from checkpointd.util.problem import Problem

Start = Callable[..., dict[str, Any]]
Run = Callable[..., tuple[int, str]]

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
OTHER = "7f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
PROTECTED = {
    "uuid": UUID,
    "domain": "kv",
    "domid": 4,
    "state": "protected",
    "reason": "",
    "not_ready": "",
    "peer": "192.0.2.2",
    "epoch_age_ns": 120_000_000,
    "interval_ns": 100_000_000,
    "pause_p50_ns": 1_234_567,
    "pause_p99_ns": 22_000,
    "output_waiting_ns": 90_000_000,
    "unsafe": [],
}
STANDBY = {"uuid": UUID, "domain": "kv", "state": "standby", "reason": "", "not_ready": "", "peer": "192.0.2.1"}


@pytest.fixture(autouse=True)
def alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep other daemons of this machine out of the test."""
    monkeypatch.setattr(registry, "elsewhere", list)


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[Start]:
    """Start a stand-in for a daemon; what it returns may be changed to have it say something else."""
    with ExitStack() as stack:

        def start(said: dict[str, Any], role: str = "primary", ident: str = "4") -> dict[str, Any]:
            said = {"since": time.time() - 200, **said}
            server = stack.enter_context(ControlServer(tmp_path, f"{role}-{ident}", {"status": lambda: said}))
            entry = Registration(tmp_path, role, ident, domid=None, http=None, control_socket=str(server.path))
            stack.enter_context(entry)
            return said

        yield start


@pytest.fixture
def run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Run:
    def run(*argv: str) -> tuple[int, str]:
        code = main.main(["status", "--run-dir", str(tmp_path), "--state-dir", str(tmp_path), *argv])
        out, err = capsys.readouterr()
        return code, out or err

    return run


def secondary(*domains: dict[str, Any], unsafe: tuple[str, ...] = ()) -> dict[str, Any]:
    return {"domains": [{"since": time.time(), **domain} for domain in domains], "unsafe": list(unsafe)}


def test_nothing_runs(run: Run) -> None:
    assert run()[0] == 0
    assert "no daemon is running" in run()[1]
    assert run("--exit-code")[0] == 1
    assert json.loads(run("--json")[1]) == {"schema": status.SCHEMA, "daemons": [], "held": [], "blocked": []}


def test_a_line_for_each_guest(daemon: Start, run: Run) -> None:
    daemon(PROTECTED)
    daemon(secondary(STANDBY, unsafe=("--unsafe-no-fencing",)), "secondary")
    code, text = run("--exit-code")
    assert code == 0
    head, first, second, note = text.splitlines()
    assert head.split() == list(status.HEADS)
    assert first.split() == ["kv", "primary", "protected", "3m", "192.0.2.2", "120ms", "100ms", "1.2ms", "22us", "-"]
    assert second.split() == ["kv", "secondary", "standby", "0s", "192.0.2.1", "-", "-", "-", "-", "-"]
    assert note == "secondary 4: UNSAFE: --unsafe-no-fencing"


def test_one_guests_trouble_is_not_anothers(daemon: Start, run: Run) -> None:
    lost = {"uuid": OTHER, "domain": "half", "state": "failed", "reason": "x", "not_ready": "failed: silent"}
    said = daemon(secondary(STANDBY, lost), "secondary")
    code, text = run("--exit-code")
    assert code == 1
    (line,) = (line for line in text.splitlines() if "silent" in line)
    assert line.startswith("half, secondary: failed: silent")
    assert run("--exit-code", "kv")[0] == 0
    assert run("--exit-code", OTHER)[0] == 1
    said["domains"].pop()
    assert run("--exit-code")[0] == 0


def test_a_guest_that_nobody_knows_is_not_taken_for_no_daemon(daemon: Start, run: Run) -> None:
    daemon(PROTECTED)
    code, text = run("kw")
    assert code == NoSuchDomainError.exit_code
    assert "no daemon here knows kw" in text


def test_a_guest_that_may_not_start_from_its_disks_here_is_told_unless_a_daemon_has_it(
    daemon: Start, run: Run, tmp_path: Path
) -> None:
    """After a power cut of both hosts this is where an operator looks first."""
    records = OwnershipStore(tmp_path)
    records.update(
        UUID, lambda _: Ownership(UUID, 1, name="kv", volumes=(VolumeRecord("/dev/vg/kv", "1", VolumeContent.GUEST),))
    )
    assert "kv" not in run()[1]
    records.update(UUID, Ownership.superseded)
    for argv in ((), ("kv",)):
        assert "kv: Another host owns kv" in run(*argv)[1]
    assert [guest["uuid"] for guest in json.loads(run("--json")[1])["blocked"]] == [UUID]
    daemon(secondary(STANDBY), "secondary")
    assert "owns kv" not in run()[1]


def test_status_split_brain_is_shown_beside_a_ready_daemon_and_fails(daemon: Start, run: Run, tmp_path: Path) -> None:
    daemon(PROTECTED)
    assert run("--exit-code")[0] == 0
    OwnershipStore(tmp_path).update(
        UUID, lambda old: replace(old, name="kv", conflict=Problem("split-brain", "Split brain: details"))
    )
    code, text = run("--exit-code")
    assert code == 1
    assert "kv: Split brain: details" in text
    assert [guest["code"] for guest in json.loads(run("--json")[1])["blocked"]] == ["split-brain"]


def test_the_table_has_100_columns_at_most_and_names_keep_both_ends(daemon: Start, run: Run) -> None:
    long = {**PROTECTED, "domain": "customer-database-frankfurt-" * 9 + "07", "state": "unprotected"}
    daemon({**long, "peer": "2001:db8:85a3:8d3:1319:8a2e:370:7348", "not_ready": "word " * 100})
    lines = run()[1].splitlines()
    assert max(map(len, lines)) <= status.WIDTH
    assert lines[1].startswith("cust")
    assert ":7348" in lines[1]
    assert len(lines) > 5, "the reason is whole"


def test_a_name_cannot_break_the_table(daemon: Start, run: Run) -> None:
    daemon({**PROTECTED, "domain": "x\n\x1b[2Jy"})
    lines = run()[1].splitlines()
    assert len(lines) == 2
    assert lines[1].startswith("x??[2Jy")


def test_users_who_wait_are_seen(daemon: Start, run: Run) -> None:
    daemon({**PROTECTED, "output_waiting_ns": 75 * 10**9})
    assert run()[1].splitlines()[1].split()[-1] == "1m"


def test_what_the_output_buffer_holds_and_drops_is_told_in_words(daemon: Start, run: Run) -> None:
    held = {"output_buffered_packets": 300, "output_buffered_bytes": 16 << 20, "output_limit_bytes": 64 << 20}
    dropped = {"output_dropped_of": {"vif4.0": 7, "vif4.1": 0}, "output_dropped_age_ns": 60 * 10**9}
    said = daemon({**PROTECTED, **held, "output_waiting_ns": 75 * 10**9})
    assert "kv, primary: 300 packets are held: 25% of its output buffer (64MiB)" in run()[1]
    said |= {**dropped, "output_waiting_ns": 0}
    text = " ".join(run()[1].split())
    assert "its output buffer (64MiB) was full 1m ago. Packets dropped so far: 7 of vif4.0. Shorten" in text
    assert "are held" not in text, "an interval's packets always are"
    said["output_dropped_age_ns"] = 3600 * 10**9
    assert "full" not in run()[1]


def test_what_ended_long_ago_is_in_the_json_only(daemon: Start, run: Run) -> None:
    ended = {**STANDBY, "domain": "old", "state": "ended", "since": time.time() - 2 * status.SHOWN_FOR}
    daemon(secondary(ended, {**STANDBY, "uuid": OTHER}), "secondary")
    text = run()[1]
    assert "old" not in text
    assert "1 more whose protection ended" in text
    assert '"old"' in run("--json")[1]


def test_the_json_has_all_that_a_daemon_says(daemon: Start, run: Run) -> None:
    daemon(PROTECTED)
    document = json.loads(run("--json")[1])
    (found,) = document["daemons"]
    assert document["schema"] == status.SCHEMA
    assert (found["role"], found["pid"], found["trouble"], found["unsafe"]) == ("primary", os.getpid(), None, [])
    assert found["domains"][0].items() >= {key: value for key, value in PROTECTED.items() if key != "unsafe"}.items()


@pytest.mark.parametrize("domains", [3, "text", [3], ["x"], None])
def test_a_daemon_that_talks_nonsense(daemon: Start, run: Run, domains: object) -> None:
    daemon({"domains": domains})
    code, text = run("--exit-code")
    assert code == 1
    assert "does not answer as a daemon does" in text


def test_daemons_that_cannot_be_asked_are_listed(tmp_path: Path, daemon: Start, run: Run) -> None:
    daemon(PROTECTED)
    with Registration(tmp_path, "primary", "5", domid=5, http=None, control_socket=str(tmp_path / "gone")):
        code, text = run("--exit-code")
    assert code == 1
    assert "is unreachable at" in text
    assert "kv" in text


def test_a_run_directory_that_may_not_be_read_is_not_empty(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: object) -> list[str]:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(os, "listdir", refuse)  # root may read everything
    code, text = run()
    assert code == DaemonError.exit_code
    assert "Permission denied" in text
    assert "as root" in text


def test_daemons_of_others_are_named(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "elsewhere", lambda: [registry.DaemonProcess("secondary", 123, "root")])
    code, text = run()
    assert code == DaemonError.exit_code
    assert "secondary (pid 123, user root)" in text


@pytest.mark.parametrize(
    ("domains", "well"),
    [
        ([STANDBY], True),
        ([STANDBY, {**STANDBY, "uuid": OTHER, "state": "syncing"}], False),
        ([STANDBY, {**STANDBY, "uuid": OTHER, "state": "ended"}], True),
        ([{**STANDBY, "not_ready": "no fence"}], False),
        ([{**STANDBY, "state": "active"}], False),
        ([{**STANDBY, "state": "invalidated"}], False),
        ([], False),
    ],
)
def test_waiting_until_all_are_protected(daemon: Start, run: Run, domains: list[dict[str, Any]], well: bool) -> None:
    daemon(secondary(*domains), "secondary")
    assert run("--wait", "protected", "--timeout", "1ms")[0] == (0 if well else ProtectionLostError.exit_code)


def test_waiting_ends_when_it_is_so_and_the_primary_knows(
    daemon: Start, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon(secondary(STANDBY), "secondary")
    said = daemon({**PROTECTED, "state": "syncing", "not_ready": "syncing"})
    looks: list[float] = []

    def sleep(seconds: float) -> None:
        looks.append(seconds)
        if len(looks) == 3:
            said.update(PROTECTED)

    monkeypatch.setattr(time, "sleep", sleep)
    assert run("--wait", "protected")[0] == 0
    assert len(looks) == 3


def test_a_guest_that_its_engine_has_left_without_answers_is_seen(
    daemon: Start, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No daemon runs any more, so only `status` can tell."""
    held = [{"uuid": UUID, "domain": "shop", "domid": 4, "options": "--domid 4"}]
    monkeypatch.setattr(fleet, "held_alone", lambda run_dir, daemons: held)
    for _ in range(2):
        code, text = run("--exit-code")
        assert code == 1
        assert "checkpointd primary --domid 4" in " ".join(text.split())
        assert json.loads(run("--json")[1])["held"] == held
        assert "shop" not in run("other")[1]
        daemon(secondary(STANDBY), "secondary")


def test_a_survivor_is_called_unprotected_until_an_engine_is_there_for_it(daemon: Start, run: Run) -> None:
    daemon(secondary({**STANDBY, "state": "active", "reason": "started here"}), "secondary")
    assert "started here. It is not protected" in run()[1]
    daemon(PROTECTED)
    assert "not protected" not in run()[1]


def test_exit_code_failed_over_guest_is_one_until_protected_again(daemon: Start, run: Run) -> None:
    daemon({"domains": [{**STANDBY, "state": "active"}, {**STANDBY, "uuid": OTHER, "domain": "db"}]}, "secondary")
    assert run("--exit-code")[0] == 1
    assert run("--exit-code", "db")[0] == 0
    daemon(PROTECTED)
    assert run("--exit-code")[0] == 0


def test_status_untestable_requirement_is_shown_as_unknown(daemon: Start, run: Run) -> None:
    daemon({"domains": [{**STANDBY, "unverified": ["QEMU accepts device_model_args"]}]}, "secondary")
    code, text = run("--exit-code")
    assert code == 0
    assert "kv, secondary: unknown until a failover: QEMU accepts device_model_args" in text
