"""`checkpointd status`, with fake daemons."""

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

from checkpointd.admin import daemons
from checkpointd.admin.daemons import DaemonStatus, HostOverview
from checkpointd.cli import main, status, tables
from checkpointd.daemon import registry, requests
from checkpointd.daemon.control import ControlServer
from checkpointd.daemon.registry import Registration
from checkpointd.daemon.status import (
    GuestStatus,
    PrimaryDiskStatus,
    PrimaryStatus,
    ReplicaDiskStatus,
    ReplicaStatus,
    SecondaryStatus,
    unsafe_settings,
)
from checkpointd.ha.ownership import Ownership, VolumeContent, VolumeRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.util import codec
from checkpointd.util.errors import DaemonError, NoSuchDomainError, ProtectionLostError
from checkpointd.util.problem import Problem

Run = Callable[..., tuple[int, str]]

MS, SECOND = 10**6, 10**9
UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
OTHER = "7f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
PROTECTED = PrimaryStatus(
    uuid=UUID,
    domain="kv",
    domid=4,
    state="protected",
    since=0,
    peer="192.0.2.2",
    epoch_age_ns=120 * MS,
    interval_ns=100 * MS,
    pause_p50_ns=1_234_567,
    pause_p99_ns=22_000,
    output_waiting_ns=90 * MS,
)
STANDBY = ReplicaStatus(uuid=UUID, domain="kv", state="standby", since=0, peer="192.0.2.1")
NO_FENCE = Problem("no-fence", "No fence is configured.", "Set --fence-command.")


class FakeDaemons:
    """At most one fake daemon per role. A second call for a role replaces its status."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._directory, self._stack = directory, stack
        self._replies: dict[str, object] = {}

    def reply(self, role: str, reply: object) -> None:
        if role not in self._replies:
            handlers: requests.Handlers = {requests.Status: lambda: self._replies[role]}
            socket = self._stack.enter_context(ControlServer(self._directory, f"{role}-4", handlers)).path
            entry = Registration(self._directory, role, "4", domid=None, http=None, control_socket=str(socket))
            self._stack.enter_context(entry)
        self._replies[role] = reply

    def primary(self, **changes: Any) -> None:
        self.reply("primary", replace(PROTECTED, since=time.time() - 200, **changes))

    def secondary(self, *guests: ReplicaStatus, unsafe: tuple[str, ...] = ()) -> None:
        domains = tuple(replace(guest, since=guest.since or time.time()) for guest in guests)
        self.reply("secondary", SecondaryStatus(domains=domains, unsafe=unsafe_settings(unsafe)))


@pytest.fixture(autouse=True)
def _hide_real_daemons(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "elsewhere", list)


@pytest.fixture
def fake(tmp_path: Path) -> Iterator[FakeDaemons]:
    with ExitStack() as stack:
        yield FakeDaemons(tmp_path, stack)


@pytest.fixture
def run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Run:
    def run(*argv: str) -> tuple[int, str]:
        code = main.main(["status", "--run-dir", str(tmp_path), "--state-dir", str(tmp_path), *argv])
        out, err = capsys.readouterr()
        return code, out or err

    return run


def unwrapped(text: str) -> str:
    return " ".join(text.split())


def test_status_without_daemons_succeeds_unless_exit_code_is_given(run: Run) -> None:
    assert run()[0] == 0
    assert "No daemon is running" in run()[1]
    assert run("--exit-code")[0] == 1
    empty = {"schema": daemons.SCHEMA, "daemons": [], "blocked_guests": [], "locked_guests": []}
    assert json.loads(run("--json")[1]) == empty


def test_table_has_one_line_per_guest(fake: FakeDaemons, run: Run) -> None:
    fake.primary()
    fake.secondary(replace(STANDBY, since=time.time() - 7200), unsafe=("--unsafe-no-fencing",))
    code, text = run("--exit-code")
    assert code == 0
    head, first, second, *note = text.splitlines()
    assert head.split() == list(status.HEADS)
    assert first.split() == ["kv", "primary", "protected", "3m", "192.0.2.2", "120ms", "100ms", "1.2ms", "22us", "-"]
    assert second.split() == ["kv", "secondary", "standby", "2h", "192.0.2.1", "-", "-", "-", "-", "-"]
    assert " ".join(map(str.strip, note)) == (
        "secondary 4: UNSAFE: --unsafe-no-fencing is enabled. This disables a safety guarantee. Remove the option "
        "unless you accept that risk."
    )


def test_problem_affects_only_its_guest(fake: FakeDaemons, run: Run) -> None:
    failed = replace(STANDBY, uuid=OTHER, domain="half", state="failed", reason=Problem("x", "X."), not_ready=NO_FENCE)
    fake.secondary(STANDBY, failed)
    code, text = run("--exit-code")
    assert code == 1
    (line,) = (line for line in text.splitlines() if "No fence" in line)
    assert line.startswith("half, secondary: No fence is configured. Set --fence-command.")
    assert run("--exit-code", "kv")[0] == 0
    assert run("--exit-code", OTHER)[0] == 1
    fake.secondary(STANDBY)
    assert run("--exit-code")[0] == 0


@pytest.mark.parametrize("guest", ["kv", "4", UUID.upper()])
def test_guest_is_selected_by_name_domid_or_uuid(fake: FakeDaemons, run: Run, guest: str) -> None:
    fake.primary()
    fake.secondary(replace(STANDBY, uuid=OTHER, domain="other"))
    assert [line.split()[0] for line in run(guest)[1].splitlines()] == ["GUEST", "kv"]


def test_unknown_guest_is_an_error(fake: FakeDaemons, run: Run) -> None:
    fake.primary()
    code, text = run("kw")
    assert code == NoSuchDomainError.exit_code
    assert "No daemon on this host has the guest kw" in text


def test_locked_guest_is_shown_unless_a_daemon_has_it(fake: FakeDaemons, run: Run, tmp_path: Path) -> None:
    """This is an operator's first check after a power failure of both hosts."""
    records = OwnershipStore(tmp_path)
    records.update(
        UUID, lambda _: Ownership(UUID, 1, name="kv", volumes=(VolumeRecord("/dev/vg/kv", "1", VolumeContent.GUEST),))
    )
    assert "kv" not in run()[1]
    records.update(UUID, Ownership.superseded)
    for argv in ((), ("kv",)):
        assert "kv: Another host owns kv" in run(*argv)[1]
    assert [guest["uuid"] for guest in json.loads(run("--json")[1])["locked_guests"]] == [UUID]
    fake.secondary(STANDBY)
    assert "owns kv" not in run()[1]


def test_split_brain_is_shown_beside_a_ready_daemon_and_fails(fake: FakeDaemons, run: Run, tmp_path: Path) -> None:
    fake.primary()
    assert run("--exit-code")[0] == 0
    OwnershipStore(tmp_path).update(
        UUID, lambda old: replace(old, name="kv", conflict=Problem("split-brain", "Split brain: details"))
    )
    code, text = run("--exit-code")
    assert code == 1
    assert "kv: Split brain: details" in text
    assert [guest["problem"]["code"] for guest in json.loads(run("--json")[1])["locked_guests"]] == ["split-brain"]


def test_long_names_are_shortened_in_the_middle(fake: FakeDaemons, run: Run) -> None:
    fake.primary(
        domain="customer-database-frankfurt-" * 9 + "07",
        state="unprotected",
        peer="2001:db8:85a3:8d3:1319:8a2e:370:7348",
        not_ready=Problem("long", "word " * 100),
    )
    lines = run()[1].splitlines()
    assert max(map(len, lines)) <= tables.WIDTH
    assert lines[1].startswith("cust")
    assert ":7348" in lines[1]
    assert len(lines) > 5, "the reason is wrapped, not truncated"


def test_control_characters_in_a_name_are_replaced(fake: FakeDaemons, run: Run) -> None:
    fake.primary(domain="x\n\x1b[2Jy")
    lines = run()[1].splitlines()
    assert len(lines) == 2
    assert lines[1].startswith("x??[2Jy")


def test_long_output_wait_is_shown(fake: FakeDaemons, run: Run) -> None:
    fake.primary(output_waiting_ns=75 * SECOND)
    assert run()[1].splitlines()[1].split()[-1] == "1m"


def test_buffered_and_dropped_packets_are_noted(fake: FakeDaemons, run: Run) -> None:
    buffer = {"output_buffered_packets": 300, "output_buffered_bytes": 16 << 20, "output_limit_bytes": 64 << 20}
    dropped = {"vif4.0": 7, "vif4.1": 0}
    fake.primary(**buffer, output_waiting_ns=75 * SECOND)
    assert "kv, primary: 300 packets are buffered: 25% of the output buffer (64MiB)" in run()[1]
    fake.primary(**buffer, output_dropped_by_interface=dropped, output_dropped_age_ns=60 * SECOND)
    text = unwrapped(run()[1])
    assert "The output buffer (64MiB) overflowed 1m ago. Packets dropped so far: 7 on vif4.0. Shorten" in text
    assert "are buffered" not in text, "packets are always buffered for part of an interval"
    fake.primary(**buffer, output_dropped_by_interface=dropped, output_dropped_age_ns=3600 * SECOND)
    assert "overflowed" not in run()[1]


def test_guest_that_ended_long_ago_is_only_in_the_json(fake: FakeDaemons, run: Run) -> None:
    ended = replace(STANDBY, domain="old", state="ended", since=time.time() - 2 * status.INACTIVE_SHOWN_FOR)
    fake.secondary(ended, replace(STANDBY, uuid=OTHER))
    text = run()[1]
    assert "old" not in text
    assert "Not shown: 1 whose protection ended" in text
    assert '"old"' in run("--json")[1]


def test_json_has_every_field_and_typed_problems(fake: FakeDaemons, run: Run) -> None:
    fake.reply("primary", replace(PROTECTED, not_ready=NO_FENCE))
    document = json.loads(run("--json")[1])
    (found,) = document["daemons"]
    assert document["schema"] == daemons.SCHEMA
    assert (found["role"], found["pid"], found["error"], found["unsafe"]) == ("primary", os.getpid(), None, [])
    not_ready = {"code": "no-fence", "message": NO_FENCE.message, "hint": NO_FENCE.hint}
    assert found["domains"] == [codec.encode(PROTECTED) | {"not_ready": not_ready}]


def test_status_of_another_version_is_accepted(fake: FakeDaemons, run: Run) -> None:
    fake.reply("primary", {"uuid": UUID, "state": "protected", "since": 0, "future_field": 1})
    assert run("--exit-code")[0] == 0


@pytest.mark.parametrize("role", ["primary", "secondary"])
@pytest.mark.parametrize("domains", [3, "text", [3], ["x"], None])
def test_invalid_status_is_reported(fake: FakeDaemons, run: Run, role: str, domains: object) -> None:
    fake.reply(role, {"domains": domains})
    code, text = run("--exit-code")
    assert code == 1
    assert "returned an invalid status" in text


def test_unreachable_daemon_is_listed(tmp_path: Path, fake: FakeDaemons, run: Run) -> None:
    fake.primary()
    with Registration(tmp_path, "primary", "5", domid=5, http=None, control_socket=str(tmp_path / "gone")):
        code, text = run("--exit-code")
    assert code == 1
    assert "is unreachable at" in text
    assert "kv" in text


def test_unreadable_run_directory_is_an_error(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: object) -> list[str]:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(os, "listdir", refuse)  # root can read any directory
    code, text = run()
    assert code == DaemonError.exit_code
    assert "Permission denied" in text
    assert "as root" in text


def test_daemons_with_another_run_directory_are_named(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "elsewhere", lambda: [registry.DaemonProcess("secondary", 123, "root")])
    code, text = run()
    assert code == DaemonError.exit_code
    assert "secondary (pid 123, user root)" in text


@pytest.mark.parametrize(
    ("guests", "protected"),
    [
        ([STANDBY], True),
        ([STANDBY, replace(STANDBY, uuid=OTHER, state="syncing")], False),
        ([STANDBY, replace(STANDBY, uuid=OTHER, state="ended")], True),
        ([replace(STANDBY, not_ready=NO_FENCE)], False),
        ([replace(STANDBY, state="active")], False),
        ([replace(STANDBY, state="invalidated")], False),
        ([], False),
    ],
)
def test_wait_succeeds_only_if_all_are_protected(
    fake: FakeDaemons, run: Run, guests: list[ReplicaStatus], protected: bool
) -> None:
    fake.secondary(*guests)
    assert run("--wait", "protected", "--timeout", "1ms")[0] == (0 if protected else ProtectionLostError.exit_code)


def test_wait_ends_when_the_primary_is_protected(fake: FakeDaemons, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    fake.secondary(STANDBY)
    fake.primary(state="syncing", not_ready=Problem("syncing", "Syncing."))
    polls: list[float] = []

    def sleep(seconds: float) -> None:
        polls.append(seconds)
        if len(polls) == 3:
            fake.primary()

    monkeypatch.setattr(time, "sleep", sleep)
    assert run("--wait", "protected")[0] == 0
    assert len(polls) == 3


def test_blocked_guest_without_primary_is_shown(fake: FakeDaemons, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    blocked = [daemons.output_blocked(UUID, "shop", 4, "--domid 4")]
    monkeypatch.setattr(daemons, "blocked_guests", lambda run_dir, running: blocked)
    for _ in range(2):
        code, text = run("--exit-code")
        assert code == 1
        assert "checkpointd primary --domid 4" in unwrapped(text)
        assert json.loads(run("--json")[1])["blocked_guests"] == codec.encode(blocked)
        assert "shop" not in run("other")[1]
        fake.secondary(STANDBY)


def test_failed_over_guest_is_noted_as_unprotected_until_it_has_a_primary(fake: FakeDaemons, run: Run) -> None:
    fake.secondary(replace(STANDBY, state="active", reason=Problem("failed-over", "Started here.")))
    assert "Started here. The guest is not protected" in run()[1]
    fake.primary()
    assert "not protected" not in run()[1]


def test_exit_code_failed_over_guest_is_one_until_protected_again(fake: FakeDaemons, run: Run) -> None:
    fake.secondary(replace(STANDBY, state="active"), replace(STANDBY, uuid=OTHER, domain="db"))
    assert run("--exit-code")[0] == 1
    assert run("--exit-code", "db")[0] == 0
    fake.primary()
    assert run("--exit-code")[0] == 0


def test_untestable_requirement_is_noted_without_failing(fake: FakeDaemons, run: Run) -> None:
    fake.secondary(replace(STANDBY, unverified=("QEMU accepts device_model_args",)))
    code, text = run("--exit-code")
    assert code == 0
    assert "kv, secondary: Cannot be tested before a failover: QEMU accepts device_model_args" in text


@pytest.mark.parametrize(
    ("disks", "note"),
    [
        (ReplicaDiskStatus(state="inconsistent", undo_log="overflowed"), "are INCONSISTENT"),
        (ReplicaDiskStatus(state="inconsistent", undo_log="active", epoch=7, time=1.0), "back to epoch 7, 1970"),
        (ReplicaDiskStatus(state="inconsistent", bytes=1 << 30, resynced_bytes=1 << 28), "25% of 1GiB received"),
        (ReplicaDiskStatus(state="consistent", epoch=7, time=1.0), "contain epoch 7"),
    ],
)
def test_state_of_replica_disks_is_noted(fake: FakeDaemons, run: Run, disks: ReplicaDiskStatus, note: str) -> None:
    fake.secondary(replace(STANDBY, disks=disks))
    assert note in unwrapped(run()[1])


# -------------------------------------------------------------------- --watch

NOW = 1_800_000_000.0
WEB = replace(
    PROTECTED,
    domain="web",
    since=NOW - 7200,
    pause_p50_ns=2 * MS,
    pause_p99_ns=11 * MS,
    output_buffered_bytes=70_000,
    disks=PrimaryDiskStatus(bytes=10 << 30),
)
MAIL = replace(
    WEB,
    uuid=OTHER,
    domain="mail",
    state="syncing",
    not_ready=Problem("resync", "The disks are resyncing."),
    disks=PrimaryDiskStatus(bytes=10 << 30, out_of_sync_bytes=4 << 30, resync_eta_ns=32 * SECOND),
)
DB = replace(
    STANDBY, uuid="db", domain="db", since=NOW - 7200, disks=ReplicaDiskStatus(state="consistent", journal_used=0.25)
)


def screen(*guests: GuestStatus, error: Problem | None = None, **host: Any) -> list[str]:
    daemon = DaemonStatus("primary", "4", 7, 1, 4, None, "", error, domains=guests)
    lines = status.screen(HostOverview(daemons=(daemon,), **host), "alpha", NOW, 24)
    assert len(lines) <= 24
    assert max(map(len, lines)) <= status.WATCH_WIDTH
    return lines


def test_watch_shows_both_roles_with_problems_first() -> None:
    assert screen(WEB, MAIL, DB) == [
        "08:00:00 UTC  2 of 3 guests healthy  alpha",
        "",
        "GUEST  STATE      FOR  AGE    EVERY  P50  P99   OUTPUT  WAITING  DISKS",
        "mail   syncing    2h   120ms  100ms  2ms  11ms  69K     90ms     60% 32s",
        "web    protected  2h   120ms  100ms  2ms  11ms  69K     90ms     in sync",
        "",
        "REPLICA  STATE    FOR  AGE  EVERY  PEER       DISKS       JOURNAL",
        "db       standby  2h   -    -      192.0.2.1  consistent  25%",
        "",
        "mail: The disks are resyncing.",
    ]


def test_watch_with_many_long_names_fits_one_screen() -> None:
    names = [f"{number:02}-customer-database-frankfurt" for number in range(40)]
    lines = screen(*(replace(MAIL, domain=name, state="unprotected") for name in names))
    assert lines[-1].endswith("more lines: see `checkpointd status`")


def test_watch_counts_unprotected_guests_as_unhealthy() -> None:
    survivor = replace(DB, state="active")
    assert "0 of 1 guests" in screen(survivor)[0]
    assert "2 of 2 guests" in screen(survivor, replace(WEB, uuid=DB.uuid))[0]
    assert "0 of 1 guests" in screen(blocked_guests=(daemons.output_blocked(UUID, "shop", 4, ""),))[0]


def test_watch_without_guests_shows_the_reason() -> None:
    assert "No daemon" in screen()[-1]
    assert screen(error=Problem("daemon-unreachable", "The primary hangs."))[-1] == "The primary hangs."


def test_watch_without_a_terminal_prints_once(fake: FakeDaemons, run: Run) -> None:
    fake.primary()
    code, text = run("--watch")
    assert code == 0
    assert "1 of 1 guests healthy" in text
