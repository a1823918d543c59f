"""What `checkpointd status` and `checkpointd history` show of a guest in COLO mode."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.admin.daemons import DaemonStatus, HostOverview
from checkpointd.cli import colo_status, history, status
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.status import ColoStatus, GuestStatus, PrimaryStatus, ReplicaStatus, SecondaryVmStatus
from checkpointd.primary.colo import problems
from checkpointd.primary.colo.history import events
from checkpointd.secondary.machine.problems import secondary_vm_lost

MS = 1_000_000
ACTIVE = ColoStatus(
    mode="colo",
    released_by_comparison=9_985,
    released_by_checkpoint=15,
    divergences={"payload": 3, "new-connection": 12},
    checkpoint_interval_ns=4_200 * MS,
    rollback_ns=12 * MS,
)
DIVERGES = problems.too_many_checkpoints(110 * MS, 100 * MS, diverged=True)
FALLEN_BACK = replace(ACTIVE, mode="remus", reason=DIVERGES, retry_in_ns=8_400 * MS, fallbacks=1)
STARTING = ColoStatus(reason=problems.CREATING)
PRIMARY = PrimaryStatus(uuid="1", domain="web", state="protected", since=0, colo=ACTIVE)
VM = SecondaryVmStatus(state="comparing", base=41, rollback_ns=11 * MS)
REPLICA = ReplicaStatus(
    uuid="1", domain="web", state="standby", since=0, copy_to_promote="secondary-vm", secondary_vm=VM
)


def host_of(*guests: GuestStatus) -> HostOverview:
    roles = ("primary" if isinstance(guest, PrimaryStatus) else "secondary" for guest in guests)
    pairs = zip(roles, guests, strict=True)
    return HostOverview(daemons=tuple(DaemonStatus(role, "1", 1, 1, 4, None, "", domains=(g,)) for role, g in pairs))


def text_of(*guests: GuestStatus) -> str:
    return " ".join(" ".join(status.page(host_of(*guests), 1)).split())


def test_page_in_colo_mode_has_a_table_per_role_and_the_causes() -> None:
    tables = [
        "",
        "GUEST  MODE  COMPARED  CHECKPOINTS  ROLLBACK  DIVERGENCES  FALLBACKS",
        "web    colo  99.8%     4.2s         12ms      15           0",
        "",
        "REPLICA  VM         BASE  ROLLBACK  PROMOTES",
        "web      comparing  41    11ms      secondary-vm",
    ]
    host = host_of(PRIMARY, REPLICA)
    assert status.page(host, 1)[3:] == [*tables, "web, primary: Divergences: 12 new-connection, 3 payload."]
    assert status.screen(host, "alpha", 1, 24)[-len(tables) :] == tables


def test_page_in_remus_mode_has_one_table() -> None:
    assert len(status.page(host_of(replace(PRIMARY, colo=None), replace(REPLICA, secondary_vm=None)), 1)) == 3


def test_page_after_fallback_has_the_reason_and_the_retry() -> None:
    assert f"Remus is in effect, and COLO is retried in 9s. {DIVERGES}" in text_of(replace(PRIMARY, colo=FALLEN_BACK))


def test_page_after_lost_vm_has_the_window_and_no_copy_to_promote() -> None:
    lost = secondary_vm_lost(41, "it has crashed")
    vm = replace(VM, state="failed", lost=lost, lost_ns=2_000 * MS)
    text = text_of(replace(REPLICA, copy_to_promote="checkpoint", secondary_vm=vm, not_ready=lost))
    assert f"web failed 41 11ms none web, secondary: {lost}" in text
    assert text.endswith("The guest's memory has been unprotected for 2s.")
    assert text_of(replace(PRIMARY, colo=replace(ACTIVE, vm_lost_ns=30 * MS))).endswith("been unprotected for 30ms.")
    assert text_of(replace(PRIMARY, colo=replace(ACTIVE, last_vm_lost_ns=7 * MS))).endswith("was unprotected for 7ms.")


@pytest.mark.parametrize(
    ("compared", "waited", "shown"), [(0, 0, "-"), (0, 5, "0%"), (99_999, 1, "99.9%"), (7, 0, "100%")]
)
def test_compared_share_is_rounded_down(compared: int, waited: int, shown: str) -> None:
    assert colo_status.compared(ColoStatus(released_by_comparison=compared, released_by_checkpoint=waited)) == shown


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (ColoStatus(reason=problems.NOT_PROTECTED), STARTING, []),
        (STARTING, ACTIVE, ["remus colo"]),
        (ACTIVE, replace(ACTIVE, released_by_comparison=10_000), []),
        (ACTIVE, FALLEN_BACK, ["colo remus"]),
        (FALLEN_BACK, replace(FALLEN_BACK, retry_in_ns=1), []),
        (STARTING, replace(FALLEN_BACK, reason=problems.vm_failed(None)), ["remus remus"]),
        (ACTIVE, replace(FALLEN_BACK, vm_lost_ns=0), ["colo vm-lost", "colo remus"]),
        (replace(FALLEN_BACK, vm_lost_ns=0), replace(FALLEN_BACK, vm_lost_ns=1), []),
        (replace(FALLEN_BACK, vm_lost_ns=0), replace(FALLEN_BACK, last_vm_lost_ns=MS), ["vm-lost remus"]),
    ],
)
def test_history_has_each_change_once_also_in_a_cluster(
    before: ColoStatus, after: ColoStatus, expected: list[str]
) -> None:
    changes = [
        ("alpha", StateChange("primary", "web", "1", e.before, e.state, e.reason)) for e in events(before, after)
    ]
    assert [f"{change.before} {change.state}" for _, change in history.essential(changes)] == expected
