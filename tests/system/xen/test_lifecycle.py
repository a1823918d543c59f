"""Toolstack operations on a protected guest. Protection either follows the guest, or stops and reports why."""

from __future__ import annotations

import shlex

import pytest

from tests.support.lab.daemons import Daemon
from tests.support.lab.guests import Guest
from tests.support.lab.rig import FAILOVER_LIMIT, REBOOT_LIMIT, Rig, RunningGuest

IDLE = Guest("lived", pages=256, rate=50)
EXIT_LIMIT = 600  # s from the operation until the daemon exits; a guest alone takes 20 s to power off


def protect(rig: Rig, guest: Guest) -> tuple[RunningGuest, Daemon, Daemon]:
    """Protect a new guest, and return it with its primary and its secondary."""
    running = rig.create(guest)
    secondary = rig.secondary()
    primary = rig.primary(running)
    rig.protected(running, primary)
    return running, primary, secondary


def check_dropped_on_b(rig: Rig, running: RunningGuest, secondary: Daemon) -> None:
    """Check that host b has not started the guest, and has no domain for it."""
    rig.check_not_started_on_b(running)
    assert secondary.alive(), secondary.read_log()
    for name in (running.guest.name, f"{running.guest.name}--incoming", f"{running.guest.name}--replica-shell"):
        assert not rig.state(rig.b, name), f"{name} is still there"


@pytest.mark.parametrize("command", ["shutdown", "destroy"])
def test_guest_shutdown_or_destroy_causes_no_failover(rig: Rig, command: str) -> None:
    """The primary exits cleanly, and the secondary drops its replica."""
    running, primary, secondary = protect(rig, IDLE)
    rig.a.ssh(f"xl {command} {running.domid}")
    assert primary.wait(EXIT_LIMIT) == 0, primary.read_log()
    assert not rig.state(rig.a, running.guest.name), "the shut-down domain was not destroyed"
    check_dropped_on_b(rig, running, secondary)


def test_guest_reboot_is_protected_under_the_new_domid(rig: Rig) -> None:
    """Protection restarts with a full sync of the new domain, which has the same UUID."""
    running, primary, _secondary = protect(rig, IDLE)
    again = rig.reboot(running)
    assert primary.alive(), primary.read_log()
    assert again.uuid == running.uuid
    document = rig.protected(again, primary, limit=REBOOT_LIMIT)
    assert document["domid"] == again.domid
    rig.check_runs_on_a(again)


def test_guest_crash_is_reported_without_failover(rig: Rig) -> None:
    running, primary, secondary = protect(rig, IDLE)
    rig.a.ssh(f"xl sysrq {running.domid} c")
    assert primary.wait(EXIT_LIMIT) == 1, primary.read_log()
    assert "crash" in primary.read_log()
    rig.check_not_started_on_b(running)
    assert secondary.alive()


def test_xl_save_stops_protection(rig: Rig) -> None:
    """The save takes precedence: the saved image is usable, and nothing runs on host b."""
    running, primary, secondary = protect(rig, IDLE)
    rig.a.ssh(f"xl save {running.domid} /root/saved")
    check_exited_for_migration(primary)
    rig.check_not_started_on_b(running)
    assert secondary.alive()
    rig.a.ssh("xl restore /root/saved && rm /root/saved")
    rig.check_runs_on_a(running)


def check_exited_for_migration(primary: Daemon) -> None:
    """Check that the primary has exited because another tool migrates the guest. The exit is clean unless host b was
    too slow to confirm the invalidation.
    """
    code, log = primary.wait(EXIT_LIMIT), primary.read_log()
    assert "The guest has ended: moved" in log, log
    assert code == (1 if "did not confirm" in log else 0), log


MIGRATION = "printf 'xl migration receiver ready, send binary domain data.\\n'; exec cat"


def begin_migration(rig: Rig, running: RunningGuest, way: str = "migrate") -> None:
    """Start `xl migrate` or `xl save` into an unread pipe, so that it stalls in pre-copy while the guest runs."""
    xl = {
        "migrate": f"xl migrate -s '' {running.guest.name} \"{MIGRATION} >/root/sink\"",
        "save": f"xl save {running.guest.name} /root/sink",
    }[way]
    rig.a.ssh(
        "mkfifo /root/sink; exec </dev/null >/root/migrate.log 2>&1;"
        f" sleep 3600 3<>/root/sink & echo $! >/root/holder.pid; {xl} &"
    )
    # libxl's helper prints this before it sends anything, and its progress only later.
    rig.a.ssh("timeout 120 sh -c 'until grep -q Saving /root/migrate.log; do sleep 2; done'")


def abort_migration(rig: Rig) -> None:
    """Kill the migration's receiver. xl leaves the guest running on this host."""
    rig.a.ssh("kill $(cat /root/holder.pid); pkill -f 'exec cat'; rm -f /root/sink", check=False)
    # Exclude the xl process that created the guest and monitors it.
    gone = "while pgrep -f '[x]l (migrate|save) ' >/dev/null; do sleep 2; done"
    rig.a.ssh(f"timeout 300 sh -c {shlex.quote(gone)}")


@pytest.mark.parametrize("way", ["migrate", "save"])
def test_guest_in_migration_is_refused(rig: Rig, way: str) -> None:
    """The refusal must not disturb the guest."""
    running = rig.create(Guest("lived", pages=4096, rate=200))
    rig.secondary()
    begin_migration(rig, running, way)
    primary = rig.primary(running)
    code = primary.wait(EXIT_LIMIT)
    log = primary.read_log()
    abort_migration(rig)
    assert code not in (0, 137), log
    assert "It is being saved or migrated" in log, log
    rig.check_runs_on_a(running)


def test_xl_migrate_stops_protection(rig: Rig) -> None:
    """`xl migrate` takes over the dirty log. Nothing may run on host b."""
    running, primary, secondary = protect(rig, Guest("lived", pages=4096, rate=200))
    begin_migration(rig, running)
    check_exited_for_migration(primary)
    abort_migration(rig)
    rig.check_not_started_on_b(running)
    assert secondary.alive()
    rig.check_runs_on_a(running)


def test_completed_migration_leaves_the_guest_intact_and_unprotected(rig: Rig) -> None:
    """The guest migrates to the same host, and gets a new domid. Its memory must be intact, including the pages that it
    wrote while both xl and the engine read the dirty log.
    """
    loaded = Guest("lived", pages=4096, rate=1000)
    running, primary, secondary = protect(rig, loaded)
    rig.a.ssh(f"xl migrate -s '' {running.guest.name} 'xl migrate-receive'", timeout=EXIT_LIMIT)
    check_exited_for_migration(primary)
    moved = rig.running(rig.a, loaded, running.console)
    assert moved.uuid == running.uuid
    assert moved.domid != running.domid
    rig.check_runs_on_a(moved)
    rig.check_not_started_on_b(running)
    assert secondary.alive()


# Device changes of a protected guest, as commands for dom0.
DEVICES = {
    "network-detach": "xl network-detach {domid} 0",
    "block-attach": "truncate -s 1M /root/late.img;"
    " xl block-attach {domid} format=raw,vdev=xvdb,access=rw,target=/root/late.img",
}


@pytest.mark.parametrize("change", DEVICES)
def test_device_change_stops_protection(rig: Rig, change: str) -> None:
    """Host b would build the domain with the original devices, so protection stops with an error."""
    running = rig.create(Guest("lived", pages=256, rate=50, network=True))
    rig.secondary()
    primary = rig.primary(running)
    rig.protected(running, primary)
    rig.a.ssh(DEVICES[change].format(domid=running.domid))
    assert primary.wait(EXIT_LIMIT) == 14, primary.read_log()
    assert "device" in primary.read_log()
    rig.check_runs_on_a(running)


@pytest.mark.loses_host
def test_vcpu_hotplug_keeps_protection(rig: Rig) -> None:
    """Epochs continue through `xl vcpu-set`, and the guest's memory is intact after a failover."""
    running, primary, _secondary = protect(rig, Guest("lived", vcpus=2, pages=512, rate=100))
    for count in (1, 2, 1):
        # --ignore-host: the lab's hosts have one processor.
        rig.a.ssh(f"xl vcpu-set --ignore-host {running.domid} {count}")
        rig.check_runs_on_a(running)
    document = rig.protected(running, primary)
    there = rig.console(rig.b, running.guest.name)
    rig.protected(running, primary, epochs=document["acked_epoch"] + 3)
    rig.a.pull_plug()
    there.wait_ticks(3)


def test_xl_pause_aborts_protection_and_the_guest_stays_paused(rig: Rig) -> None:
    """The engine must not undo the operator's pause. Protection stops with an error."""
    running = rig.create(IDLE)
    rig.secondary()
    primary = rig.primary(
        running, "--stall-timeout", "20s", environment={"CHECKPOINTD_SUSPEND_TIMEOUT": "5s"}, name="patient"
    )
    rig.protected(running, primary)
    rig.a.ssh(f"xl pause {running.domid}")
    assert primary.wait(EXIT_LIMIT) == 14, primary.read_log()
    assert "p" in rig.state(rig.a, running.guest.name)
    rig.a.ssh(f"xl unpause {running.domid}")
    rig.check_runs_on_a(running)


def test_unreplicated_writable_disk_needs_the_unsafe_option(rig: Rig) -> None:
    """With --unsafe-disk the guest is protected, and the status shows the option."""
    running = rig.create(Guest("lived", pages=256, rate=50, disk=True, writable=True))
    rig.secondary()
    refused = rig.primary(running, name="refused")
    assert refused.wait(EXIT_LIMIT) not in (0, 137), refused.read_log()
    assert "--unsafe-disk" in refused.read_log()
    allowed = rig.primary(running, "--unsafe-disk", name="allowed")
    document = rig.protected(running, allowed)
    assert any("disk" in problem["code"] for problem in document["unsafe"]), document
    rig.check_runs_on_a(running)


@pytest.mark.loses_host
def test_secondary_without_fencing_fails_over_only_after_an_override(rig: Rig) -> None:
    """Host b has neither a fence command nor --unsafe-no-fencing, and reports that in advance. After the loss of host
    a, it starts the guest only once an operator has confirmed that host a is off.
    """
    running = rig.create(IDLE)
    secondary = rig.secondary(fence=False)
    rig.protected(running, rig.primary(running))
    assert rig.domain(rig.b, "secondary")["fence_problem"]
    rig.a.pull_plug()
    rig.check_not_started_on_b(running)
    assert secondary.alive()
    assert rig.domain(rig.b, "secondary")["state"] == "peer-lost", "fencing must be retried"
    there = rig.console(rig.b, IDLE.name)
    rig.b.ssh(f"checkpointd failover {IDLE.name} --force")
    ticks = there.wait_ticks(3, FAILOVER_LIMIT)
    assert all(tick.ok for _, tick in ticks), there.text
