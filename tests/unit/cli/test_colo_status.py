"""What `checkpointd status` and `checkpointd history` show of a guest in COLO mode."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.admin.daemons import DaemonStatus
from checkpointd.admin.status import LocalFacts, status_of
from checkpointd.cli import history, status_page
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.states import PrimaryState, SecondaryState
from checkpointd.daemon.status import ColoStatus, GuestStatus, PrimaryStatus, ReplicaStatus, SecondaryVmStatus
from checkpointd.primary.colo import problems
from checkpointd.primary.colo_driver import history_events
from checkpointd.secondary.machine.problems import secondary_vm_lost
from tests.support.examples.status import READY_PRIMARY, READY_REPLICA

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
PRIMARY = PrimaryStatus(uuid="1", domain="web", state=PrimaryState.PROTECTED, since=0, colo=ACTIVE, **READY_PRIMARY)
VM = SecondaryVmStatus(state="comparing", base=41, rollback_ns=11 * MS)
REPLICA = ReplicaStatus(
    uuid="1",
    domain="web",
    state=SecondaryState.STANDBY,
    since=0,
    copy_to_promote="secondary-vm",
    secondary_vm=VM,
    **READY_REPLICA,
)


def page_of(*guests: GuestStatus, detailed: bool = True) -> list[str]:
    roles = {PrimaryStatus: "primary", ReplicaStatus: "secondary"}
    daemons = [DaemonStatus(roles[type(guest)], "1", 1, 1, 4, None, "", domains=(guest,)) for guest in guests]
    return status_page.page(status_of(LocalFacts("alpha", 1, daemons), None), 1, detailed=detailed)


def text_of(*guests: GuestStatus) -> str:
    return " ".join(" ".join(page_of(*guests)).split())


def test_details_in_colo_mode_have_the_counters_of_both_roles() -> None:
    assert page_of(PRIMARY, REPLICA)[-9:] == [
        "  Mode:         colo",
        "  Compared:     99.8%",
        "  Checkpoints:  every 4.2s",
        "  Rollback:     12ms",
        "  Divergences:  12 new-connection, 3 payload",
        "  Fallbacks:    0",
        "Secondary:      standby for 1s",
        "  VM:           comparing, rolled back to epoch 41 in 11ms",
        "  Promotes:     secondary-vm",
    ]


def test_details_in_remus_mode_have_no_colo_fields() -> None:
    text = text_of(replace(PRIMARY, colo=None), replace(REPLICA, secondary_vm=None))
    assert text.endswith("Output: waiting for 0s Secondary: standby for 1s")


@pytest.mark.parametrize("role", [replace(PRIMARY, standby_ready=True), REPLICA])
def test_table_in_colo_mode_has_the_mode_and_no_lag_on_either_host(role: GuestStatus) -> None:
    assert page_of(replace(role, epoch_age_ns=9_000 * MS), detailed=False)[-1].split()[-4:] == ["colo", "-", "-", "-"]


def test_page_after_fallback_has_the_reason_and_the_retry() -> None:
    assert f"Remus is in effect, and COLO is retried in 9s. {DIVERGES}" in text_of(replace(PRIMARY, colo=FALLEN_BACK))


def test_page_after_lost_vm_has_the_window_and_no_copy_to_promote() -> None:
    lost = secondary_vm_lost(41, "it has crashed")
    vm = replace(VM, state="failed", lost=lost, lost_ns=2_000 * MS)
    text = text_of(replace(REPLICA, copy_to_promote="checkpoint", secondary_vm=vm, not_ready=lost))
    assert f"VM: failed, rolled back to epoch 41 in 11ms Promotes: nothing without --force web: {lost}" in text
    assert text.endswith("The guest's memory has been unprotected for 2s.")
    assert text_of(replace(PRIMARY, colo=replace(ACTIVE, vm_lost_ns=30 * MS))).endswith("been unprotected for 30ms.")
    assert text_of(replace(PRIMARY, colo=replace(ACTIVE, last_vm_lost_ns=7 * MS))).endswith("was unprotected for 7ms.")


@pytest.mark.parametrize(
    ("compared", "waited", "shown"), [(0, 0, "-"), (0, 5, "0%"), (99_999, 1, "99.9%"), (7, 0, "100%")]
)
def test_compared_share_is_rounded_down(compared: int, waited: int, shown: str) -> None:
    assert status_page.compared(ColoStatus(released_by_comparison=compared, released_by_checkpoint=waited)) == shown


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
        ("alpha", StateChange("primary", "web", "1", e.before, e.state, e.reason))
        for e in history_events(before, after)
    ]
    assert [f"{change.before} {change.state}" for _, change in history.essential(changes)] == expected
