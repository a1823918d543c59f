"""A toolstack acts on a guest that is protected. Protection ends and tells why, or follows."""

from __future__ import annotations

import shlex

import pytest

from tests.support.lab.daemons import Daemon
from tests.support.lab.guests import Guest
from tests.support.lab.rig import FAILOVER_LIMIT, FOLLOWED, Living, Rig

IDLE = Guest("lived", pages=256, rate=50)
ENDED = 600  # s from what ends protection to the end of its daemon; a guest takes 20 s to power off, alone


def protect(rig: Rig, guest: Guest) -> tuple[Living, Daemon, Daemon]:
    """The guest, its primary, its secondary."""
    living = rig.create(guest)
    secondary = rig.secondary()
    primary = rig.primary(living)
    rig.protected(living, primary)
    return living, primary, secondary


def forgotten_by_b(rig: Rig, living: Living, secondary: Daemon) -> None:
    """Host b has not started it, and keeps nothing of it."""
    rig.not_started_on_b(living)
    assert secondary.alive(), secondary.said()
    for name in (living.guest.name, f"{living.guest.name}--incoming"):
        assert not rig.state(rig.b, name), f"{name} is still there"


@pytest.mark.parametrize("order", ["shutdown", "destroy"])
def test_a_guest_that_ends_is_not_started_elsewhere(rig: Rig, order: str) -> None:
    """`xl shutdown` and `xl destroy`: the primary ends in order, and the secondary drops its replica."""
    living, primary, secondary = protect(rig, IDLE)
    rig.a.ssh(f"xl {order} {living.domid}")
    assert primary.wait(ENDED) == 0, primary.said()
    assert not rig.state(rig.a, living.guest.name), "it is still there, shut down: nobody destroyed it"
    forgotten_by_b(rig, living, secondary)


def test_a_reboot_is_followed_to_the_new_domid(rig: Rig) -> None:
    """`xl reboot`: protection begins anew, with a full copy, on the domain that has the same UUID."""
    living, primary, _secondary = protect(rig, IDLE)
    again = rig.reboot(living)
    assert primary.alive(), primary.said()
    assert again.uuid == living.uuid
    document = rig.protected(again, primary, limit=FOLLOWED)
    assert document["domid"] == again.domid
    rig.runs_on_a(again)


def test_a_crash_is_reported_and_not_activated(rig: Rig) -> None:
    living, primary, secondary = protect(rig, IDLE)
    rig.a.ssh(f"xl sysrq {living.domid} c")
    assert primary.wait(ENDED) == 1, primary.said()
    assert "crash" in primary.said()
    rig.not_started_on_b(living)
    assert secondary.alive()


def test_a_save_ends_protection(rig: Rig) -> None:
    """`xl save` of a protected guest is somebody else's will: the save is whole, and nothing runs on host b."""
    living, primary, secondary = protect(rig, IDLE)
    rig.a.ssh(f"xl save {living.domid} /root/saved")
    is_somebody_elses(primary)
    rig.not_started_on_b(living)
    assert secondary.alive()
    rig.a.ssh("xl restore /root/saved && rm /root/saved")
    rig.runs_on_a(living)


def is_somebody_elses(primary: Daemon) -> None:
    """Check that the primary has ended because somebody moves the guest: in order, unless host b was too slow to answer
    the last word.
    """
    code, said = primary.wait(ENDED), primary.said()
    assert "the guest has ended: moved" in said, said
    assert code == (1 if "did not confirm" in said else 0), said


MIGRATION = "printf 'xl migration receiver ready, send binary domain data.\\n'; exec cat"


def begin_migration(rig: Rig, living: Living, way: str = "migrate") -> None:
    """`xl migrate` or `xl save` into a pipe that nobody reads: it stands still in its first copy. The guest runs."""
    xl = {
        "migrate": f"xl migrate -s '' {living.guest.name} \"{MIGRATION} >/root/sink\"",
        "save": f"xl save {living.guest.name} /root/sink",
    }[way]
    rig.a.ssh(
        "mkfifo /root/sink; exec </dev/null >/root/migrate.log 2>&1;"
        f" sleep 3600 3<>/root/sink & echo $! >/root/holder.pid; {xl} &"
    )
    # libxl's helper prints this before it sends anything, and its progress only later.
    rig.a.ssh("timeout 120 sh -c 'until grep -q Saving /root/migrate.log; do sleep 2; done'")


def break_migration_off(rig: Rig) -> None:
    """Kill the migration's receiver. xl lets the guest run on here."""
    rig.a.ssh("kill $(cat /root/holder.pid); pkill -f 'exec cat'; rm -f /root/sink", check=False)
    # Not the xl that created the guest, which waits for its end.
    gone = "while pgrep -f '[x]l (migrate|save) ' >/dev/null; do sleep 2; done"
    rig.a.ssh(f"timeout 300 sh -c {shlex.quote(gone)}")


@pytest.mark.parametrize("way", ["migrate", "save"])
def test_a_guest_that_is_being_migrated_is_refused(rig: Rig, way: str) -> None:
    """Protection that begins while `xl migrate` or `xl save` copies the guest is refused, and harms it in nothing."""
    living = rig.create(Guest("lived", pages=4096, rate=200))
    rig.secondary()
    begin_migration(rig, living, way)
    primary = rig.primary(living)
    code = primary.wait(ENDED)
    said = primary.said()
    break_migration_off(rig)
    assert code not in (0, 137), said
    assert "it is being saved or migrated" in said, said
    rig.runs_on_a(living)


def test_a_migration_ends_protection(rig: Rig) -> None:
    """`xl migrate` of a protected guest takes its dirty log: protection ends, and nothing runs on host b."""
    living, primary, secondary = protect(rig, Guest("lived", pages=4096, rate=200))
    begin_migration(rig, living)
    is_somebody_elses(primary)
    break_migration_off(rig)
    rig.not_started_on_b(living)
    assert secondary.alive()
    rig.runs_on_a(living)


def test_a_migration_takes_the_guest_away(rig: Rig) -> None:
    """A migration comes to its end, here onto the same host. The guest lives there under another domid, protected by
    nobody, and not on host b. Its memory is whole: pages that it wrote while both of us read the dirty log came along.
    """
    loaded = Guest("lived", pages=4096, rate=1000)
    living, primary, secondary = protect(rig, loaded)
    rig.a.ssh(f"xl migrate -s '' {living.guest.name} 'xl migrate-receive'", timeout=ENDED)
    is_somebody_elses(primary)
    moved = rig.living(rig.a, loaded, living.console)
    assert moved.uuid == living.uuid
    assert moved.domid != living.domid
    rig.runs_on_a(moved)
    rig.not_started_on_b(living)
    assert secondary.alive()


# What is done to a protected guest's devices, in dom0.
DEVICES = {
    "network-detach": "xl network-detach {domid} 0",
    "block-attach": "truncate -s 1M /root/late.img;"
    " xl block-attach {domid} format=raw,vdev=xvdb,access=rw,target=/root/late.img",
}


@pytest.mark.parametrize("change", DEVICES)
def test_devices_come_and_go_under_protection(rig: Rig, change: str) -> None:
    """Host b would build a domain with the devices of the start, so a change ends protection, loudly."""
    living = rig.create(Guest("lived", pages=256, rate=50, network=True))
    rig.secondary()
    primary = rig.primary(living)
    rig.protected(living, primary)
    rig.a.ssh(DEVICES[change].format(domid=living.domid))
    assert primary.wait(ENDED) == 14, primary.said()
    assert "device" in primary.said()
    rig.runs_on_a(living)


@pytest.mark.loses_host
def test_vcpus_come_and_go_under_protection(rig: Rig) -> None:
    """`xl vcpu-set`: epochs go on, and the guest that host b starts has its memory whole."""
    living, primary, _secondary = protect(rig, Guest("lived", vcpus=2, pages=512, rate=100))
    for count in (1, 2, 1):
        # --ignore-host: the lab's hosts have one processor.
        rig.a.ssh(f"xl vcpu-set --ignore-host {living.domid} {count}")
        rig.runs_on_a(living)
    document = rig.protected(living, primary)
    there = rig.console(rig.b, living.guest.name)
    rig.protected(living, primary, epochs=document["acked_epoch"] + 3)
    rig.a.pull_plug()
    there.wait_ticks(3)


def test_a_paused_guest_is_given_up_and_stays_paused(rig: Rig) -> None:
    """`xl pause`: nobody's pause but its operator's is undone; protection ends loudly."""
    living = rig.create(IDLE)
    rig.secondary()
    primary = rig.primary(
        living, "--stall-timeout", "20s", environment={"CHECKPOINTD_SUSPEND_TIMEOUT": "5s"}, name="patient"
    )
    rig.protected(living, primary)
    rig.a.ssh(f"xl pause {living.domid}")
    assert primary.wait(ENDED) == 14, primary.said()
    assert "p" in rig.state(rig.a, living.guest.name)
    rig.a.ssh(f"xl unpause {living.domid}")
    rig.runs_on_a(living)


def test_what_is_not_protected_is_refused_or_said(rig: Rig) -> None:
    """A writable disk: refused; with --unsafe-disk protected, and status names it for as long as that is so."""
    living = rig.create(Guest("lived", pages=256, rate=50, disk=True, writable=True))
    rig.secondary()
    refused = rig.primary(living, name="refused")
    assert refused.wait(ENDED) not in (0, 137), refused.said()
    assert "--unsafe-disk" in refused.said()
    allowed = rig.primary(living, "--unsafe-disk", name="allowed")
    document = rig.protected(living, allowed)
    assert any("disk" in text for text in document["unsafe"]), document
    rig.runs_on_a(living)


@pytest.mark.loses_host
def test_without_a_fence_nobody_is_started_until_an_operator_forces_it(rig: Rig) -> None:
    """Host b has neither a fence command nor --unsafe-no-fencing, and says so while the guest lives. Once the guest's
    host is lost, host b starts the guest only after an operator has confirmed that the host is off.
    """
    living = rig.create(IDLE)
    secondary = rig.secondary(fence=False)
    rig.protected(living, rig.primary(living))
    assert rig.domain(rig.b, "secondary")["no_fence"]
    rig.a.pull_plug()
    rig.not_started_on_b(living)
    assert secondary.alive()
    assert rig.domain(rig.b, "secondary")["state"] in ("failed", "fencing"), "it tries again and again"
    there = rig.console(rig.b, IDLE.name)
    rig.b.ssh(f"checkpointd failover {IDLE.name} --force")
    ticks = there.wait_ticks(3, FAILOVER_LIMIT)
    assert all(tick.ok for _, tick in ticks), there.text
