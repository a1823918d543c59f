"""In dom0: a real secondary keeps the replica of a PVH guest with a disk and a vif in a shell, and promotes it."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from checkpointd.devices.block import dm
from tests.support.lab.guests import ADDRESS, MEMORY, Guest
from tests.support.lab.paths import GUEST_NET
from tests.support.rigs.bare_engine import LIMIT, Engine
from tests.support.rigs.replayed_guest import Recording, Standby, until, wait_for_reports
from tests.support.rigs.rollback import run

GUEST = Guest("replayed", vcpus=2, pages=256, rate=10, network=True, store=True, requests=10)
BALLOONED = MEMORY - 16  # MiB at the checkpoint
PEER_TIMEOUT = 20  # s; an emulated host may stall for seconds


def has_size(domid: int, mib: int) -> bool:
    return abs(int(run("xl", "list", str(domid)).splitlines()[1].split()[2]) - mib) <= 1


def balloon(domid: int, mib: int = BALLOONED) -> None:
    run("xl", "mem-set", str(domid), str(mib))
    until(lambda: has_size(domid, mib), f"{mib} MiB")


@pytest.fixture(scope="module")
def recording(tmp_path_factory: pytest.TempPathFactory) -> Recording:
    return Recording.of(GUEST, tmp_path_factory.mktemp("recording"), balloon)


@pytest.fixture
def standby(recording: Recording, tmp_path: Path) -> Iterator[Standby]:
    with ExitStack() as undo:
        run("ip", "address", "replace", f"{GUEST_NET}.77/24", "dev", "guests")
        undo.callback(run, "ip", "address", "delete", f"{GUEST_NET}.77/24", "dev", "guests")
        yield Standby(undo, tmp_path, recording, PEER_TIMEOUT)


def check_guest(standby: Standby) -> int:
    """Check that the guest runs with its memory, disk and network, and return its domid."""
    standby.wait_running()
    wait_for_reports(GUEST)
    until(lambda: subprocess.call(("ping", "-qc1", ADDRESS)) == 0, "a reply")
    assert standby.domain is not None
    assert standby.domain.name == GUEST.name
    return standby.domain.domid


def test_shell_ignores_unpause_and_shutdown_and_becomes_an_ordinary_guest(standby: Standby) -> None:
    standby.start()
    shell = standby.protect()
    assert run("xl", "domname", str(shell)) == f"{GUEST.name}--replica-shell"
    assert not dm.names("ckpt-")
    run("xl", "unpause", str(shell))
    run("xenstore-write", f"/local/domain/{shell}/control/shutdown", "poweroff")  # `xl shutdown`, without its wait
    standby.lose_primary()
    assert check_guest(standby) == shell

    until(lambda: has_size(shell, BALLOONED), "the size of the checkpoint")
    balloon(shell, MEMORY)
    run("xl", "reboot", str(shell))
    until(lambda: (found := standby.domain) and found.domid != shell and not found.paused, "the reboot")
    check_guest(standby)


def test_secondary_killed_at_each_step_is_followed_by_one_that_continues(standby: Standby) -> None:
    first = standby.start("xl.shell-loaded=kill")
    shell = standby.protect()
    standby.lose_primary()
    assert first.wait(LIMIT) == -signal.SIGKILL
    for point in ("xl.shell-disk-created", "xl.vm-connected", "xl.incoming-removed"):
        assert standby.start(f"{point}=kill").wait(LIMIT) == -signal.SIGKILL
        assert standby.domain is not None
        assert standby.domain.paused
    standby.start()
    assert check_guest(standby) == shell

    with closing(Engine(shell)) as engine:  # it can be protected again
        engine.epoch()
    run("xl", "save", "-c", str(shell), "/dev/null")
    check_guest(standby)


def test_shell_without_its_bridge_is_replaced_and_xl_follows_a_failed_promotion(standby: Standby) -> None:
    standby.start("xl.shell-disk-created=fail")
    shell = standby.protect()
    run("ip", "link", "set", f"vif{shell}.0", "nomaster")
    until(lambda: standby.log.count("holds the replica.") == 2, "a new shell")
    second = int(run("xl", "domid", f"{GUEST.name}--replica-shell"))
    standby.lose_primary()
    assert shell < second < check_guest(standby)


def test_shell_without_registers_is_destroyed_by_the_next_secondary(standby: Standby) -> None:
    first = standby.start("xl.sealed=kill")
    standby.protect()
    standby.lose_primary()
    assert first.wait(LIMIT) == -signal.SIGKILL
    standby.start()
    until(lambda: "was lost because the secondary died" in standby.log, "the alarm")
    assert standby.domain is None
