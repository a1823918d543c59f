"""Users of the campaign of random operators find what they are there for, with real guests."""

from __future__ import annotations

from pathlib import Path

from checkpointd.demo.rig import Daemon, Rig
from tests.support.chaos.operators.clients import Users
from tests.support.processes import until


def guest(rig: Rig, domid: int, port: int) -> Daemon:
    started = rig.guest(domid, "--memory", "4MiB", "--listen", f"127.0.0.1:{port}")
    return rig.guest_is_up(started)


def users(*ports: int) -> Users:
    return Users("u", {host: ("127.0.0.1", port) for host, port in zip("ab", ports, strict=True)}, seed=1)


def test_two_guests_that_answer_are_found(tmp_path: Path) -> None:
    with Rig(tmp_path) as rig:
        here, there = rig.udp_port(), rig.udp_port()
        guest(rig, 4, here)
        seen = users(here, there)
        until(lambda: seen.answers > 50, "answers of the one guest")
        assert seen.violations() == []
        guest(rig, 5, there)
        until(lambda: any("two guests answer" in text for text in seen.violations()), "the second guest to be found")
        seen.close(guest_answers=True)


def test_a_guest_that_has_forgotten_its_writes_is_found(tmp_path: Path) -> None:
    with Rig(tmp_path) as rig:
        here, nobody = rig.udp_port(), rig.udp_port()
        old = guest(rig, 4, here)
        seen = users(here, nobody)
        until(lambda: seen.answers > 200, "some writes")
        old.kill()
        guest(rig, 4, here)
        until(lambda: any("vanished" in text for text in seen.violations()), "a lost write to be missed")
        until(lambda: any("went back" in text for text in seen.violations()), "the lost steps to be missed")
        seen.close(guest_answers=True)
