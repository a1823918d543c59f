"""One screen of `checkpointd top`, from what daemons say."""

from __future__ import annotations

from typing import Any

from checkpointd.cli.top import WIDTH, screen

NOW = 1_800_000_000.0
MS = 1_000_000
WEB = {
    "uuid": "2f1e",
    "domain": "web",
    "state": "protected",
    "since": NOW - 7200,
    "peer": "192.0.2.2",
    "not_ready": "",
    "epoch_age_ns": 120 * MS,
    "interval_ns": 100 * MS,
    "pause_p50_ns": 2 * MS,
    "pause_p99_ns": 11 * MS,
    "output_held_bytes": 70_000,
    "output_waiting_ns": 40 * MS,
    "disks": {"bytes": 10 << 30, "to_copy_bytes": 0, "copied_per_s": 0, "to_copy_ns": None},
}
MAIL = {**WEB, "uuid": "3f1e", "domain": "mail", "state": "syncing", "not_ready": "its disks are being copied"}
MAIL["disks"] = {"bytes": 10 << 30, "to_copy_bytes": 4 << 30, "copied_per_s": 1 << 27, "to_copy_ns": 32_000 * MS}
DB = {**WEB, "uuid": "4f1e", "domain": "db", "state": "standby", "peer": "192.0.2.3"}
DB["disks"] = {"state": "consistent", "epoch": 7, "journal_used": 0.25}


def daemon(role: str, *domains: dict[str, Any], trouble: str | None = None) -> dict[str, Any]:
    return {"role": role, "trouble": trouble, "domains": list(domains)}


def shown(*daemons: dict[str, Any], height: int = 24, held: tuple[dict[str, Any], ...] = ()) -> list[str]:
    lines = screen(list(daemons), list(held), "alpha", NOW, height)
    assert len(lines) <= height
    assert max(map(len, lines)) <= WIDTH
    return lines


def test_one_screen_has_both_roles_and_troubles_come_first() -> None:
    assert shown(daemon("primary", WEB), daemon("primary", MAIL), daemon("secondary", DB)) == [
        "08:00:00 UTC  2 of 3 guests are well  alpha",
        "",
        "GUEST  STATE      FOR  LAG    EVERY  PAUSE  P99   HELD  WAITS  DISKS",
        "mail   syncing    2h   120ms  100ms  2ms    11ms  69K   40ms   60% 32s",
        "web    protected  2h   120ms  100ms  2ms    11ms  69K   40ms   whole",
        "",
        "STANDBY FOR  STATE    FOR  LAG    EVERY  FROM       DISKS  JOURNAL",
        "db           standby  2h   120ms  100ms  192.0.2.3  whole  25%",
        "",
        "mail: its disks are being copied",
    ]


def test_many_guests_with_long_names_fill_one_screen() -> None:
    names = [f"{number:02}-customer-database-frankfurt" for number in range(40)]
    lines = shown(*(daemon("primary", {**MAIL, "domain": name, "state": "unprotected"}) for name in names), height=24)
    assert lines[-1].endswith("more lines: see `checkpointd status`")


def test_a_guest_without_protection_is_not_well() -> None:
    survivor = daemon("secondary", {**DB, "state": "active"})
    assert "0 of 1 guests" in shown(survivor)[0]
    assert "1 of 2 guests" not in shown(survivor, daemon("primary", {**WEB, "uuid": "4f1e"}))[0]
    assert "0 of 1 guests" in shown(held=({"uuid": "5f1e", "domain": "shop"},))[0]


def test_without_guests_it_says_so_and_why() -> None:
    assert "no daemon" in shown()[-1]
    assert shown(daemon("primary", trouble="the primary (pid 7) did not answer"))[-1].startswith("the primary (pid 7)")
