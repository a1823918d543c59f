"""`checkpointd status`, with fake daemons."""

from __future__ import annotations

import json
import os
import re
import shlex
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.admin import daemons
from checkpointd.admin.status import ENDED_LISTED_FOR, SCHEMA
from checkpointd.cli import main, tables
from checkpointd.daemon import registry
from checkpointd.daemon.control import ControlServer
from checkpointd.daemon.dispatch import Handlers
from checkpointd.daemon.registry import Registration
from checkpointd.daemon.states import PrimaryState, SecondaryState
from checkpointd.daemon.status import (
    Bottleneck,
    LatencyLimit,
    PrimaryDiskStatus,
    PrimaryStatus,
    ReplicaDiskStatus,
    ReplicaStatus,
    SecondaryStatus,
    SyncStatus,
    ThrottleCause,
    ThrottleStatus,
    unsafe_settings,
)
from checkpointd.ha import requests
from checkpointd.ha.ownership import Ownership, VolumeContent, VolumeRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import LocalGuest
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.primary.machine.exit_status import ExitStatus
from checkpointd.primary.machine.problems import memory_dropped
from checkpointd.secondary.guest.status import primary_stuck
from checkpointd.secondary.machine.problems import guest_ended
from checkpointd.util import codec
from checkpointd.util.domain_info import DomainState, EndReason
from checkpointd.util.errors import DaemonError, NoSuchDomainError, ProtectionLostError, StateError
from checkpointd.util.fitness import FIT, NO_EVIDENCE
from checkpointd.util.problem import Problem, ProblemCode
from tests.support.examples.status import READY_PRIMARY

Run = Callable[..., tuple[int, str]]

MS, SECOND = 10**6, 10**9
UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
OTHER = "7f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
PROTECTED = PrimaryStatus(
    uuid=UUID,
    domain="kv",
    domid=4,
    state=PrimaryState.PROTECTED,
    since=0,
    peer="192.0.2.2",
    peer_connected=True,
    standby_ready=True,
    fitness=FIT,
    peer_fitness=FIT,
    acked_epoch=7,
    epoch_age_ns=120 * MS,
    interval_ns=100 * MS,
    pause_p50_ns=1_234_567,
    pause_p99_ns=22_000,
    output_waiting_ns=90 * MS,
)
STANDBY = ReplicaStatus(
    uuid=UUID,
    domain="kv",
    state=SecondaryState.STANDBY,
    since=0,
    peer="192.0.2.1",
    peer_connected=True,
    owner_ready=True,
    fitness=FIT,
    peer_fitness=FIT,
)
STOPPED = Problem("protection-stopped", "The primary was stopped.")
NO_FENCE = Problem("no-fence", "No fence is configured.", "Set --fence-command.")


class FakeDaemons:
    """At most one fake daemon per role. A second call for a role replaces its status."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._directory, self._stack = directory, stack
        self._replies: dict[str, object] = {}

    def reply(self, role: str, reply: object) -> None:
        if role not in self._replies:
            handlers: Handlers = {requests.Status: lambda: self._replies[role]}
            path = self._stack.enter_context(ControlServer(self._directory, f"{role}-4", handlers)).path
            entry = Registration(
                self._directory,
                role,
                UUID if role == "primary" else "4",
                domid=None,
                http=None,
                control_socket=str(path),
            )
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
    monkeypatch.setattr(socket, "gethostname", lambda: "here")


@pytest.fixture
def fake(tmp_path: Path) -> Iterator[FakeDaemons]:
    with ExitStack() as stack:
        yield FakeDaemons(tmp_path, stack)


@pytest.fixture
def run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Run:
    def run(*argv: str) -> tuple[int, str]:
        code = main.main(["status", "--run-dir", str(tmp_path), "--state-dir", str(tmp_path), *argv])
        out, err = capsys.readouterr()
        assert "--json" in argv or "\x1b[H" in out or all(len(line) <= 80 for line in out.splitlines()), out
        return code, out or err

    return run


def unwrapped(text: str) -> str:
    return " ".join(text.split())


@pytest.mark.expiring("admin.state_directory.READ_TIMEOUT", after=0.2)
@pytest.mark.parametrize("is_member", [True, False])
def test_status_hung_state_directory_is_reported(run: Run, tmp_path: Path, is_member: bool) -> None:
    file = tmp_path / "cluster/membership.json" if is_member else OwnershipStore(tmp_path).path(UUID)
    file.parent.mkdir(parents=True, exist_ok=True)
    os.mkfifo(file)  # opening it blocks
    code, text = run()
    assert (code, "`checkpointd status` on another host" in unwrapped(text)) == (StateError.exit_code, True)


def test_status_timeout_of_a_daemon_follows_the_timeout_factor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CHECKPOINTD_TIMEOUT_FACTOR", "4")
    monkeypatch.setattr(requests.Status, "timeout", 0.01)
    path = str(tmp_path / "mute")
    with (
        socket.create_server(path, family=socket.AF_UNIX),
        Registration(tmp_path, "secondary", "4", domid=None, http=None, control_socket=path),
    ):
        assert "did not respond within 0.04 s" in str(daemons.query_all(tmp_path)[0].error)


def test_status_without_daemons_is_critical(run: Run) -> None:
    code, text = run()
    assert (code, "No daemon is running" in text) == (1, True)
    document = json.loads(run("--json")[1])
    assert (document["health"], [each["code"] for each in document["problems"]]) == ("critical", ["no-daemon"])


def test_page_on_the_owner_has_both_hosts(fake: FakeDaemons, run: Run) -> None:
    fake.primary()
    code, text = run()
    assert code == 0
    assert text.splitlines() == [
        "Health: HEALTHY",
        "Guests: 1 protected",
        "Hosts:  here up, 192.0.2.2 up",
        "",
        "GUEST  STATE      HOST  STANDBY    MODE   LAG    PAUSE P99  LATENCY",
        "kv     protected  here  192.0.2.2  remus  120ms  22us       -",
    ]


def test_page_on_the_standby_and_on_loopback_has_one_line_per_guest(fake: FakeDaemons, run: Run) -> None:
    fake.secondary(replace(STANDBY, epoch_age_ns=30 * MS))
    assert unwrapped(run()[1]).endswith("LATENCY kv protected 192.0.2.1 here remus 30ms - -")
    fake.primary()
    assert unwrapped(run()[1]).endswith("LATENCY kv protected here here remus 120ms 22us -")
    assert "Hosts:  here up\n" in run()[1]


def test_unsafe_options_of_both_roles_are_noted_without_failing(fake: FakeDaemons, run: Run) -> None:
    fake.primary(unsafe=unsafe_settings(["--unsafe-output"]))
    fake.secondary(STANDBY, unsafe=("--unsafe-no-fencing",))
    code, text = run()
    assert code == 0
    assert "kv: UNSAFE: --unsafe-output is enabled." in text
    assert unwrapped(text).endswith(
        "UNSAFE secondary on port 4: --unsafe-no-fencing is enabled. This disables a safety guarantee. Remove the "
        "option unless you accept that risk."
    )


def test_owner_without_confirmation_from_the_standby_is_unprotected(fake: FakeDaemons, run: Run) -> None:
    fake.primary(standby_ready=False)
    code, text = run()
    assert (code, "The standby has not confirmed" in text) == (1, True)


def test_peer_without_a_connection_is_not_shown_as_down(fake: FakeDaemons, run: Run) -> None:
    fake.primary(state=PrimaryState.DISCONNECTED, peer_connected=False)
    assert run()[1].startswith("Health: CRITICAL\nGuests: 1 blocked\nHosts:  here up, 192.0.2.2 not connected\n")


def test_exit_code_is_zero_only_in_the_states_with_evidence(fake: FakeDaemons, run: Run) -> None:
    for secondary in SecondaryState:
        fake.secondary(replace(STANDBY, state=secondary))
        assert run()[0] == (secondary not in ("standby", "ended")), secondary
    fake.secondary(STANDBY)
    for primary in PrimaryState:
        fake.primary(state=primary)
        assert run()[0] == (primary != "protected"), primary


@pytest.mark.parametrize(
    ("state", "code", "expected"),
    [
        ("peer-lost", "owner-unreachable", "switching"),
        ("peer-lost", "fence-failed", "blocked"),
        ("peer-lost", "secondary-vm-lost", "blocked"),
        ("standby", "secondary-vm-lost", "unprotected"),
        ("syncing", "sync-interrupted", "unknown"),
        ("invalidated", guest_ended(EndReason.DESTROYED).code, "stopped"),
        ("invalidated", guest_ended(EndReason.CRASH).code, "blocked"),
        ("invalidated", guest_ended(EndReason.REBOOT).code, "unprotected"),
    ],
)
def test_problem_refines_the_state(state: str, code: ProblemCode, expected: str) -> None:
    assert replace(STANDBY, state=SecondaryState(state), not_ready=Problem(code, "")).verdict[0] == expected


@pytest.mark.parametrize("name", ["web", "w" * 50, "w" * 200, 'my  guest\'s "name" ' * 9])
def test_command_in_a_note_can_be_pasted_into_a_shell(name: str) -> None:
    command = f"printf %s, standalone {shlex.quote(name)} --force"
    pasted = set()
    for length in range(1, 80):
        lines = tables.wrapped(f"{'x' * length} run `{command}`. Then retry.")
        assert max(map(len, lines)) <= 80
        pasted.add("\n".join(lines).split("`")[1])
    assert {subprocess.check_output(["sh", "-c", each], text=True) for each in pasted} == {
        f"standalone,{name},--force,"
    }


def test_problem_affects_only_its_guest(fake: FakeDaemons, run: Run) -> None:
    failed = replace(
        STANDBY,
        uuid=OTHER,
        domain="half",
        state=SecondaryState.FAILED,
        reason=Problem("internal-error", "X."),
        not_ready=NO_FENCE,
    )
    fake.secondary(STANDBY, failed)
    code, text = run()
    assert code == 1
    (line,) = (line for line in text.splitlines() if "No fence" in line)
    assert line.startswith("half: No fence is configured. Set --fence-command.")
    assert run("kv")[0] == 0
    assert run(OTHER)[0] == 1
    fake.secondary(STANDBY)
    assert run()[0] == 0


@pytest.mark.parametrize("guest", ["kv", "4", UUID.upper()])
def test_guest_is_selected_by_name_domid_or_uuid(fake: FakeDaemons, run: Run, guest: str) -> None:
    fake.primary()
    fake.secondary(replace(STANDBY, uuid=OTHER, domain="other"))
    assert re.findall(r"Guest: +(\S+)", run(guest)[1]) == ["kv"]
    assert OTHER not in run("--json", guest)[1]


def test_unknown_guest_is_an_error(fake: FakeDaemons, run: Run) -> None:
    fake.primary()
    code, text = run("kw")
    assert code == NoSuchDomainError.exit_code
    assert "There is no guest kw" in text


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
    assert [guest["start_refusal"]["code"] for guest in json.loads(run("--json")[1])["guests"]] == ["not-owner"]
    fake.secondary()
    assert run()[0] == 1
    fake.secondary(replace(STANDBY, state=SecondaryState.INVALIDATED, since=1, reason=STOPPED))
    assert "kv: On this host: Another host owns kv" in run()[1]
    fake.secondary(STANDBY)
    assert "owns kv" not in run()[1]


def test_split_brain_is_shown_beside_a_ready_daemon_and_fails(fake: FakeDaemons, run: Run, tmp_path: Path) -> None:
    fake.primary()
    assert run()[0] == 0
    OwnershipStore(tmp_path).update(
        UUID, lambda old: replace(old, name="kv", conflict=Problem("split-brain", "Split brain: details"))
    )
    code, text = run()
    assert code == 1
    assert "kv: On this host: Split brain: details" in text
    assert [guest["split_brain"]["code"] for guest in json.loads(run("--json")[1])["guests"]] == ["split-brain"]


def test_crashed_guest_is_blocked_on_its_host_until_it_boots(fake: FakeDaemons, run: Run, tmp_path: Path) -> None:
    fake.primary()
    records = OwnershipStore(tmp_path)
    records.update(OTHER, ExitStatus(1, guest_ended(EndReason.CRASH), EndReason.CRASH).apply_to)
    code, text = run()
    assert (code, "1 blocked" in text, "has crashed" in unwrapped(text)) == (1, True, True)
    records.update(OTHER, lambda old: old.started("next", (), inherit=True))
    assert run()[0] == 0


@pytest.mark.parametrize("state", [SecondaryState.INVALIDATED, SecondaryState.ENDED])
def test_crashed_guest_stays_listed_on_the_secondary(fake: FakeDaemons, run: Run, state: SecondaryState) -> None:
    fake.secondary(replace(STANDBY, state=state, reason=guest_ended(EndReason.CRASH), since=1.0))
    assert "1 blocked" in run()[1]


def test_damaged_record_is_shown_and_hides_no_other_record(fake: FakeDaemons, run: Run, tmp_path: Path) -> None:
    fake.primary()
    records = OwnershipStore(tmp_path)
    records.update(OTHER, lambda old: replace(old, name="mail"))
    records.path(OTHER).write_text("{")
    code, text = run()
    assert (code, "is damaged" in unwrapped(text), run("kv")[0]) == (1, True, 0)
    records.update(UUID, lambda old: replace(old, conflict=Problem("split-brain", "Split brain.")))
    assert "kv: On this host: Split brain." in run()[1]


def test_standby_of_a_stuck_primary_does_not_show_the_guest_as_protected(fake: FakeDaemons, run: Run) -> None:
    fake.secondary(replace(STANDBY, reason=primary_stuck(30 * SECOND)))
    code, text = run()
    assert (code, "Guests: 1 unknown" in text) == (1, True)


def test_long_names_are_shortened_in_the_middle(fake: FakeDaemons, run: Run) -> None:
    fake.primary(
        domain="customer-database-frankfurt-" * 9 + "07",
        state=PrimaryState.UNPROTECTED,
        peer="2001:db8:85a3:8d3:1319:8a2e:370:7348",
        not_ready=Problem("internal-error", "word " * 100),
    )
    lines = run()[1].splitlines()
    assert max(map(len, lines)) <= tables.WIDTH
    assert lines[5].startswith("cust")
    assert ":7348" in lines[5]
    assert run()[1].count("word") == run("4")[1].count("word") == 100, "the reason is wrapped, not truncated"


def test_control_characters_in_a_name_are_replaced(fake: FakeDaemons, run: Run) -> None:
    fake.primary(domain="x\n\x1b[2Jy")
    lines = run()[1].splitlines()
    assert len(lines) == 6
    assert lines[5].startswith("x??[2Jy")


def test_long_output_wait_is_shown(fake: FakeDaemons, run: Run) -> None:
    fake.primary(output_waiting_ns=75 * SECOND)
    assert "kv: Output has been waiting for 1m." in run()[1]


@pytest.mark.parametrize("limit", LatencyLimit)
def test_latency_is_shown_with_its_limit(fake: FakeDaemons, run: Run, limit: LatencyLimit) -> None:
    fake.primary(latency_ns=12 * MS, latency_limit=limit, overhead=0.3, overhead_limit=0.75)
    assert f"12ms ({limit})" in run()[1]
    details = run("kv")[1]
    assert "  Latency:      12ms, limited by " in details
    assert "  Overhead:     30% of a CPU, limit 75%" in details
    assert ("the guest keeps half of its time" in unwrapped(details)) == (limit is LatencyLimit.PAUSE)


def test_overhead_is_shown_with_a_fixed_interval_and_never_rounded_to_zero(fake: FakeDaemons, run: Run) -> None:
    fake.primary(overhead=0.004, pause_share=0.002)
    assert "  Overhead:     <1% of a CPU; paused for <1% of the time" in run("kv")[1]


@pytest.mark.parametrize(("cause", "at_limit"), list(zip(ThrottleCause, (False, True, False), strict=True)))
def test_throttled_guest_is_healthy_and_shown_with_the_cause(
    fake: FakeDaemons, run: Run, cause: ThrottleCause, at_limit: bool
) -> None:
    missing = 300 << 20 if cause is ThrottleCause.MEMORY else 0
    throttle = ThrottleStatus(
        share=0.6,
        cause=cause,
        bottleneck=Bottleneck.LINK,
        bytes_per_s=1 << 20,
        at_limit=at_limit,
        missing_buffer_bytes=missing,
    )
    fake.primary(throttle=throttle, latency_limit=LatencyLimit.PAUSE)
    assert "(throttle 60%)" in run()[1]
    assert f"  Throttle:     60% ({cause})" in run("kv")[1]
    for code, text, *_ in (run(), run("kv")):
        assert code == 0
        assert "HEALTHY" in text
        assert "the 1.0MiB/s that the link sustains" in unwrapped(text)
        assert ("at risk" in unwrapped(text)) == at_limit
        assert ("300 MiB too small: more memory for dom0" in unwrapped(text)) == bool(missing)
        assert "half of its time" not in unwrapped(text)


def test_buffered_and_dropped_packets_are_noted(fake: FakeDaemons, run: Run) -> None:
    buffer = {"output_buffered_packets": 300, "output_buffered_bytes": 16 << 20, "output_limit_bytes": 64 << 20}
    dropped = {"vif4.0": 7, "vif4.1": 0}
    fake.primary(**buffer, output_waiting_ns=75 * SECOND)
    assert "kv: 300 packets are buffered: 25% of the output buffer (64MiB)" in run()[1]
    fake.primary(**buffer, output_dropped_by_interface=dropped, output_dropped_age_ns=60 * SECOND)
    text = unwrapped(run()[1])
    assert "The output buffer (64MiB) overflowed 1m ago. Packets dropped so far: 7 on vif4.0. Increase" in text
    assert "are buffered" not in text, "packets are always buffered for part of an interval"
    fake.primary(**buffer, output_dropped_by_interface=dropped, output_dropped_age_ns=3600 * SECOND)
    assert "overflowed" not in run()[1]


@pytest.mark.parametrize("periods", [2, -2], ids=["correct clock", "clock behind"])
def test_guest_whose_protection_was_ended_long_ago_is_listed_only_on_request(
    fake: FakeDaemons, run: Run, periods: int
) -> None:
    old = replace(
        STANDBY,
        domain="old",
        state=SecondaryState.INVALIDATED,
        since=time.time() - periods * ENDED_LISTED_FOR,
        reason=STOPPED,
    )
    fake.secondary(old, replace(STANDBY, uuid=OTHER))
    code, text = run()
    assert (code, "Guests: 1 protected\n" in text, "No longer protected: old." in text) == (0, True, True)
    assert STOPPED.message in run("old")[1]
    fake.secondary(replace(old, reason=Problem("disks-unusable", "The volume has failed.")))
    assert run()[0] == 1, "a fault does not expire"


def test_refused_guest_is_listed_only_while_it_is_known_to_exist(
    fake: FakeDaemons, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reason = Problem("disks-unusable", "The volume is too small.")
    refused = replace(STANDBY, state=SecondaryState.INVALIDATED, since=time.time(), reason=reason, never_acked=True)
    fake.secondary(refused)
    assert run()[0] == 1, "its primary is connected"
    fake.secondary(replace(refused, peer_connected=False))
    assert (run()[0], reason.message in run("kv")[1]) == (0, True)
    OwnershipStore(tmp_path, "default").update(UUID, lambda record: replace(record, term=1, name="kv"))
    for domain, code in ((DomainState.RUNNING, 1), (DomainState.ABSENT, 0)):
        monkeypatch.setattr(EmbeddedHypervisor, "guests", lambda _, domain=domain: {UUID: LocalGuest(domain)})
        assert run()[0] == code
    fake.secondary(replace(refused, peer_connected=False, never_acked=False))
    assert run()[0] == 1, "it has lost its protection by a fault"


@pytest.mark.parametrize("state", [SecondaryState.WAITING, SecondaryState.INVALIDATED])
def test_refused_guest_stays_listed_only_if_this_host_has_had_a_copy(
    fake: FakeDaemons, run: Run, tmp_path: Path, state: SecondaryState
) -> None:
    reason = Problem("disks-unusable", "The volume is too small.")
    fake.secondary(replace(STANDBY, state=state, reason=reason, never_acked=True, peer_connected=False))
    assert run()[0] == 0
    OwnershipStore(tmp_path, "default").update(UUID, lambda old: replace(old.outdated(), has_replica=True))
    assert run()[0] == 1, "an earlier process has protected it"


def test_json_has_every_field_and_typed_problems(fake: FakeDaemons, run: Run) -> None:
    fake.reply("primary", replace(PROTECTED, not_ready=NO_FENCE))
    document = json.loads(run("--json")[1])
    (found,) = document["daemons"]
    assert document["schema"] == SCHEMA
    assert (found["role"], found["pid"], found["error"], found["unsafe"]) == ("primary", os.getpid(), None, [])
    not_ready = {"code": "no-fence", "message": NO_FENCE.message, "hint": NO_FENCE.hint}
    assert found["domains"] == [codec.encode(PROTECTED) | {"not_ready": not_ready}]
    assert [(guest["detail"], guest["primary"]) for guest in document["guests"]] == [(not_ready, *found["domains"])]


def test_status_of_another_version_is_accepted(fake: FakeDaemons, run: Run) -> None:
    fake.reply("primary", {"uuid": UUID, "state": "protected", "since": 0, "future_field": 1, **READY_PRIMARY})
    assert run()[0] == 0


@pytest.mark.parametrize("role", ["primary", "secondary"])
@pytest.mark.parametrize("domains", [3, "text", [3], ["x"], None])
def test_invalid_status_is_reported(fake: FakeDaemons, run: Run, role: str, domains: object) -> None:
    fake.reply(role, {"domains": domains})
    code, text = run()
    assert code == 1
    assert "returned an invalid status" in unwrapped(text)


def test_unreachable_daemon_is_listed(tmp_path: Path, fake: FakeDaemons, run: Run) -> None:
    fake.primary()
    with Registration(tmp_path, "primary", "5", domid=5, http=None, control_socket=str(tmp_path / "gone")):
        code, text = run()
    assert code == 1
    assert "is unreachable at" in unwrapped(text)
    assert "1 unknown, 1 protected" in text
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
        ([STANDBY, replace(STANDBY, uuid=OTHER, state=SecondaryState.SYNCING)], False),
        ([STANDBY, replace(STANDBY, uuid=OTHER, state=SecondaryState.ENDED)], True),
        ([replace(STANDBY, not_ready=NO_FENCE)], False),
        ([replace(STANDBY, state=SecondaryState.ACTIVE)], False),
        ([replace(STANDBY, state=SecondaryState.INVALIDATED)], False),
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
    fake.primary(state=PrimaryState.SYNCING, not_ready=Problem("full-sync", "Syncing."))
    polls: list[float] = []

    def sleep(seconds: float) -> None:
        polls.append(seconds)
        if len(polls) == 3:
            fake.primary()

    monkeypatch.setattr(time, "sleep", sleep)
    assert run("--wait", "protected")[0] == 0
    assert len(polls) == 3


MEMORY_REFUSED = memory_dropped(Problem("insufficient-memory", "The standby has too little memory."))


def mirror(fake: FakeDaemons, roles: str, mode: str, reason: Problem | None = None) -> None:
    if "owner" in roles:
        fake.primary(state=PrimaryState.MIRRORED, mode=mode, reason=reason)
    if "standby" in roles:
        fake.secondary(replace(STANDBY, copy_to_promote="disks", disks_only=mode == "disks"))


@pytest.mark.parametrize("roles", ["owner", "standby", "owner and standby"])
@pytest.mark.parametrize("mode", ["disks", "remus", "colo"])
def test_mirrored_guest_is_healthy_only_in_mode_disks(fake: FakeDaemons, run: Run, roles: str, mode: str) -> None:
    mirror(fake, roles, mode)
    is_chosen = mode == "disks"
    code, text = run("--json")
    status = json.loads(text)
    (guest,) = status["guests"]
    assert (guest["state"], guest["level"]) == ("mirrored", "mirrored" if is_chosen else "protected")
    assert (code, status["health"], status["protected"]) == (
        (0, "healthy", True) if is_chosen else (1, "degraded", False)
    )
    assert run("--wait", "protected", "--timeout", "1ms")[0] == (0 if is_chosen else ProtectionLostError.exit_code)
    text = unwrapped(run()[1])
    assert (" disks - " in text, "a failover would reboot the guest" in text) == (is_chosen, not is_chosen)


def test_guest_in_mode_disks_that_has_checkpoints_shows_the_mode_in_effect(fake: FakeDaemons, run: Run) -> None:
    fake.primary(mode="disks")
    code, text = run()
    assert (code, "protected here 192.0.2.2 remus" in unwrapped(text)) == (0, True)


@pytest.mark.parametrize("code", ["insufficient-memory", "replication-too-slow", "readiness-check-pending"])
def test_mirrored_guest_shows_the_cause_that_its_owner_reports(fake: FakeDaemons, run: Run, code: ProblemCode) -> None:
    mirror(fake, "owner and standby", "remus", replace(MEMORY_REFUSED, code=code))
    text = unwrapped(run("kv")[1])
    assert "State: mirrored" in text
    assert MEMORY_REFUSED.message in text


@pytest.mark.parametrize(
    ("owner", "standby", "state"),
    [
        ({"standby_ready": False}, None, "unprotected"),
        ({"peer_fitness": NO_EVIDENCE}, None, "unknown"),
        ({"not_ready": Problem("output-blocked", "Blocked.")}, None, "blocked"),
        (None, {"owner_ready": False}, "unknown"),
        (None, {"not_ready": NO_FENCE}, "unprotected"),
        (None, {"reason": primary_stuck(9 * SECOND)}, "unknown"),
        ({"standby_ready": False}, {"owner_ready": False}, "unknown"),
    ],
)
def test_mirrored_needs_the_same_evidence_as_protected(
    fake: FakeDaemons, run: Run, owner: dict[str, Any] | None, standby: dict[str, Any] | None, state: str
) -> None:
    if owner:
        fake.primary(state=PrimaryState.MIRRORED, mode="disks", **owner)
    if standby:
        fake.secondary(replace(STANDBY, copy_to_promote="disks", disks_only=True, **standby))
    code, text = run("--json")
    assert (code, json.loads(text)["guests"][0]["state"]) == (1, state)


def test_blocked_guest_without_primary_is_shown(fake: FakeDaemons, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    blocked = [daemons.output_blocked(UUID, "shop", 4, "--domid 4")]
    monkeypatch.setattr(daemons, "blocked_guests", lambda run_dir, running: blocked)
    for _ in range(2):
        code, text = run()
        assert code == 1
        assert "checkpointd primary --domid 4" in unwrapped(text)
        assert [(each["name"], each["state"]) for each in json.loads(run("--json")[1])["guests"]] == [
            ("shop", "blocked")
        ]
        assert "shop" not in run("other")[1]
        fake.secondary(STANDBY)


def test_failed_over_guest_is_noted_as_unprotected_until_it_has_a_primary(fake: FakeDaemons, run: Run) -> None:
    fake.secondary(replace(STANDBY, state=SecondaryState.ACTIVE, reason=Problem("failed-over", "Started here.")))
    assert "unprotected here - - - - - kv: Started here. See `checkpointd runbook active`." in unwrapped(run()[1])
    fake.primary()
    assert "unprotected" not in run()[1]
    assert "Started here." in run("kv")[1]


def test_exit_code_failed_over_guest_is_one_until_protected_again(fake: FakeDaemons, run: Run) -> None:
    fake.secondary(replace(STANDBY, state=SecondaryState.ACTIVE), replace(STANDBY, uuid=OTHER, domain="db"))
    assert run()[0] == 1
    assert run("db")[0] == 0
    fake.primary()
    assert run()[0] == 0


def test_untestable_requirement_is_noted_without_failing(fake: FakeDaemons, run: Run) -> None:
    fake.secondary(replace(STANDBY, unverified=("QEMU accepts device_model_args",)))
    code, text = run()
    assert code == 0
    assert "kv: Cannot be tested before a failover: QEMU accepts device_model_args" in text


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


def test_details_have_the_measurements_of_both_roles(fake: FakeDaemons, run: Run) -> None:
    disks = PrimaryDiskStatus(bytes=10 << 30, out_of_sync_bytes=4 << 30)
    sync = SyncStatus(remaining_bytes=4 << 30, eta_ns=32 * SECOND, bytes_per_s=128 << 20)
    fake.primary(state=PrimaryState.SYNCING, output_buffered_bytes=70_000, disks=disks, sync=sync, term=3)
    fake.secondary(
        replace(STANDBY, since=time.time() - 7200, disks=ReplicaDiskStatus(state="consistent", journal_used=0.25))
    )
    assert run("kv")[1].splitlines()[4:] == [
        f"Guest:          kv ({UUID})",
        "State:          syncing",
        "Host:           here",
        "Standby:        here",
        "Term:           3",
        "Arbiter:        pair",
        "Primary:        syncing for 3m, peer 192.0.2.2",
        "  Epoch:        7, 120ms old",
        "  Interval:     100ms",
        "  Options:      the defaults",
        "  Pause:        median 1.2ms, 99th percentile 22us",
        "  Output:       waiting for 90ms, 70,000 bytes buffered",
        "  Disks:        10GiB, 60% in sync",
        "Secondary:      standby for 2h, peer 192.0.2.1",
        "  Disks:        consistent, journal 25% used",
        "",
        "kv: Disk resync: 4096MiB of 10GiB remaining.",
        "kv: Sync: 32s left at 128.0MiB/s.",
    ]


def test_watch_draws_one_screen_of_the_page_with_problems_first(
    fake: FakeDaemons, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(seconds: float) -> None:
        raise KeyboardInterrupt

    healthy = (replace(STANDBY, uuid=str(n), domain=f"{n:02}-customer-database-frankfurt") for n in range(40))
    fake.secondary(*healthy, replace(STANDBY, not_ready=NO_FENCE))
    page = run()[1].splitlines()
    monkeypatch.setenv("LINES", "24")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setattr(time, "sleep", interrupt)
    _, *shown, last = re.sub(r"\x1b\[[?\d]*[a-zA-Z]", "", run("--watch")[1]).splitlines()
    assert (shown, last) == (page[:22], f"{len(page) - 22} more lines: see `checkpointd status`")
    assert shown[5].startswith("kv ")


def test_watch_without_a_terminal_prints_the_page_once(fake: FakeDaemons, run: Run) -> None:
    fake.primary(not_ready=NO_FENCE)
    assert run("--watch") == run()


@pytest.mark.parametrize(
    ("domain", "code"), [(DomainState.RUNNING, 1), (DomainState.UNKNOWN, 1), (DomainState.ABSENT, 0)]
)
def test_owner_without_primary_lists_its_guest_as_unprotected(
    fake: FakeDaemons, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, domain: DomainState, code: int
) -> None:
    fake.secondary()
    OwnershipStore(tmp_path, "default").update(UUID, lambda record: replace(record, term=1, name="kv"))
    monkeypatch.setattr(EmbeddedHypervisor, "guests", lambda _: {UUID: LocalGuest(domain)})
    result, text = run("--json")
    listed = [(guest["name"], guest["state"], guest["host"]) for guest in json.loads(text)["guests"]]
    assert (result, listed) == (code, [("kv", "unprotected", "here")] * code)
