"""The clients of the random operators detect a split brain and lost writes on real guests."""

from __future__ import annotations

from pathlib import Path

from deploy.demos.rig import Daemon, Rig
from tests.support.chaos.operators.clients import ClientGroup
from tests.support.harness.processes import until


def guest(rig: Rig, domid: int, port: int) -> Daemon:
    started = rig.guest(domid, "--memory", "4MiB", "--listen", f"127.0.0.1:{port}")
    return rig.guest_is_up(started)


def clients(*ports: int) -> ClientGroup:
    return ClientGroup("u", {host: ("127.0.0.1", port) for host, port in zip("ab", ports, strict=True)}, seed=1)


def test_clients_with_two_running_guests_detect_a_split_brain(tmp_path: Path) -> None:
    with Rig(tmp_path) as rig:
        here, there = rig.udp_port(), rig.udp_port()
        guest(rig, 4, here)
        seen = clients(here, there)
        until(lambda: seen.history.replies > 50, "replies of the first guest")
        assert seen.violations() == []
        guest(rig, 5, there)
        until(lambda: any("split brain" in text for text in seen.violations()), "the detection of the second guest")
        seen.close()


def test_clients_after_a_guest_restart_detect_lost_writes(tmp_path: Path) -> None:
    with Rig(tmp_path) as rig:
        here, unused = rig.udp_port(), rig.udp_port()
        old = guest(rig, 4, here)
        seen = clients(here, unused)
        until(lambda: seen.history.replies > 200, "some writes")
        old.kill()
        guest(rig, 4, here)
        until(lambda: any("vanished" in text for text in seen.violations()), "the detection of a lost write")
        until(lambda: any("went back" in text for text in seen.violations()), "the detection of the rollback")
        seen.close()
