"""What the operators of a cluster and their tools do to whole hosts: poweroffs, rollbacks and overrides."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from checkpointd.admin.cluster import maintenance
from checkpointd.cluster.machine.limits import PEER_GRACE
from checkpointd.ha.ownership import Copy, Ownership
from checkpointd.ha.schema import Drain
from checkpointd.ha.term import Cause
from checkpointd.primary.machine import events as e
from checkpointd.util.errors import StateError
from tests.support.simulation.event_loop import SECOND, TICK, EventLoop, require
from tests.support.simulation.oracles import ROLLBACK_AGE_NS

if TYPE_CHECKING:
    from tests.support.simulation.cluster import Cluster, ClusterHost

CONTACT_NS = 5 * SECOND  # for which an overridden host stays off after the new owner has reached etcd; two polls


def _spawn(loop: EventLoop, steps: Iterator[None]) -> None:
    """Advance a procedure once in each tick."""
    with suppress(StopIteration):
        next(steps)
        loop.after(TICK, lambda: _spawn(loop, steps))


def _wait(loop: EventLoop, condition: Callable[[], object], seconds: float) -> Iterator[None]:
    end_ns = loop.now + seconds * SECOND
    while not condition() and loop.now < end_ns:
        yield


# -------------------------------------------------------------------- poweroff


def shut_down(host: ClusterHost) -> None:
    """Power a host off cleanly, as Maintenance.drain_for_poweroff() does. Its next boot ends the drain."""
    if host.powered and not host.poweroff_announced:
        _spawn(host.world, _shut_down(host, host.boot_id))


def _shut_down(host: ClusterHost, boot_id: str) -> Iterator[None]:
    world, etcd = host.world, host.world.etcd

    def is_off() -> bool:
        return not host.powered or host.boot_id != boot_id

    def can_leave() -> bool:
        others = (each for each in host.reachable_agents() if not each.poweroff_announced)
        stays_up = any(not etcd.hosts[each.id].is_shutting_down for each in others)
        has_role = host.domain is not None or host.id in (etcd.record.owner, etcd.record.standby)
        return stays_up and has_role and not is_off()

    def announce() -> None:
        if host.can_write_etcd() and not is_off():
            etcd.hosts[host.id] = replace(host.member, drain=Drain.SHUTDOWN)

    host.poweroff_announced = True
    yield from _wait(world, lambda: not can_leave(), maintenance.SITE_LIMIT)
    if can_leave():
        announce()
    yield from _wait(world, lambda: not (can_leave() and host.can_write_etcd()), maintenance.MOVE_LIMIT)
    ending = {each.id for each in host.reachable_agents() if each.poweroff_announced}
    host.powering_off |= not is_off()
    yield from _wait(
        world, lambda: is_off() or maintenance._is_idle(host.observe(), ending), maintenance.GUEST_SHUTDOWN_LIMIT
    )
    announce()
    if not is_off():
        world.apply(f"power-off {host}")
    while not (host.agent and host.agent.quorum):
        yield
    etcd.hosts[host.id] = etcd.hosts[host.id].after_boot


# -------------------------------------------------------------------- rollback


class Snapshot(NamedTuple):
    """A host's stable storage."""

    record: Ownership
    members: dict[str, Any]


_STABLE = ("disk", "journal_epoch", "stored_position", "cached_state")


def snapshot(host: ClusterHost) -> None:
    """Take a snapshot of a standby's state directory and volume."""
    if host.store.durable.is_standby:
        host.snapshot = Snapshot(host.store.durable, {name: getattr(host, name) for name in _STABLE})


def roll_back(host: ClusterHost) -> None:
    """Restore that snapshot, if all hosts are off, and the host does not own the guest."""
    world, saved, oracles = host.world, host.snapshot, host.world.oracles
    if saved is None or any(each.powered for each in world.hosts) or oracles.abandoned is not None:
        return
    if host.id == world.etcd.record.owner or host.record.has_claim:
        return
    undone = oracles.reply_ns[len(saved.members["disk"] or ()) :]
    if undone and undone[0] > oracles.last_reply_ns - ROLLBACK_AGE_NS:
        return
    owner = next(each for each in world.hosts if each.id == world.etcd.record.owner)
    if undone and saved.record.term == world.etcd.record.term and not _could_record(owner, undone[0]):
        return
    host.store.record = host.store.durable = saved.record
    vars(host).update(saved.members)
    host.snapshot = None
    world.publish(f"{host}: rolled back")
    _spawn(world, _watch_rolled_back(host, saved.record.term))


def _could_record(owner: ClusterHost, reply_ns: int) -> bool:
    """Return whether the owner has had a writable state directory for long enough to store a position after a reply.

    If not, all stable storage is as after a run without a rollback, in which the later writes were never confirmed.
    """
    return reply_ns <= owner.world.oracles.recordable_ns.get(owner, 0)


def _watch_rolled_back(host: ClusterHost, term: int) -> Iterator[None]:
    """Record which hosts have to decide without the owner of that term, until this copy is current again."""
    world, alone_ns, absent_ns = host.world, 0, dict.fromkeys(host.world.hosts, -CONTACT_NS)
    owner = next(each for each in world.hosts if each.id == world.etcd.record.owner)
    while not world.oracles.is_current(host.disk):
        absent_ns |= {each: world.now for each in world.hosts if each.agent and owner not in each.reachable_agents()}
        if host.record.term == term and not host.record.has_claim and absent_ns[host] == world.now:
            alone_ns += round(TICK * SECOND)
        for each in world.hosts:  # an agent's reports are some seconds old
            each.undetected_rollbacks.discard(host)
            if alone_ns >= PEER_GRACE // 2 and world.now - absent_ns[each] < CONTACT_NS:
                each.undetected_rollbacks.add(host)
        yield
    for each in world.hosts:
        each.undetected_rollbacks.discard(host)


def resolve_split_brain(world: Cluster) -> None:
    """Check that `status` reports the copy that a rolled-back host has left behind, and discard it."""
    abandoned = world.oracles.abandoned
    reported = world.run(30, lambda: any(guest.split_brain for guest in world.hosts[0].survey().guests))
    require(reported, "split brain: `status` does not report the newer copy")
    for host in world.hosts:
        if abandoned and host.disk and host.disk[: len(abandoned)] == abandoned:
            discard(host)
    world.oracles.abandoned = None


def keep_newer_copy(world: Cluster, owner: ClusterHost) -> None:
    """Follow the runbook for an owner that refuses to boot its rolled-back disks."""
    newer = next(each for each in world.hosts if world.oracles.is_current(each.disk))
    if newer.record.term_record == world.etcd.record:
        discard(owner)
        _force(newer, inherit=True)


def discard(host: ClusterHost) -> None:
    """Run `checkpointd discard`."""
    host.world.publish(f"operator: discard {host}")
    host.update(lambda old: (old.left_cluster() if old.is_owner else old).discarded())
    host.world.oracles.diverged.discard(host)
    for each in host.world.hosts:  # the command notifies the owner
        each.update(lambda old: replace(old, conflict=None))


# -------------------------------------------------------------------- overrides


def force_standalone(host: ClusterHost) -> None:
    """Run `standalone --force` on the owner, if it has no etcd, and its standby is off."""
    engine = host.engine
    if not (_may_force(host) and host.record.is_owner and host.record.copy is Copy.CURRENT):
        return
    if engine is None:
        _force(host, inherit=True)
    elif not (engine.is_frozen or engine.domain.handover):
        engine.handle(e.StandaloneForced(engine.contact_ns))
    _keep_others_off(host)


def force_failover(host: ClusterHost) -> None:
    """Run `failover --force` on a standby that has only the disks, if it has no etcd, and its owner is off."""
    if _may_force(host) and host.record.up_to_date and not (host.record.has_replica or host.record.has_claim):
        _force(host, inherit=False)
        host.world.oracles.overridden = True
        _keep_others_off(host)


def _may_force(host: ClusterHost) -> bool:
    world, record = host.world, host.world.etcd.record
    others = [each for each in world.hosts if each is not host and each.id in (record.owner, record.standby)]
    is_true = host.record.term_record == record and others and not any(each.powered for each in others)
    is_current = world.oracles.is_current(host.disk) and not (record.is_stopped or world.etcd.pending)
    return bool(host.powered and host.storage == "works" and is_true and is_current and not host.can_write_etcd())


def _force(host: ClusterHost, *, inherit: bool) -> None:
    with suppress(StateError):
        host.update(lambda old: old.standalone(old.override_record().term, inherit=inherit))
    host.on_state_change()


def _keep_others_off(owner: ClusterHost) -> None:
    """Follow the command's instruction. No other host can learn of the override before the owner has reached etcd."""
    world, record = owner.world, owner.world.etcd.record
    others = [each for each in world.hosts if each is not owner and each.id in (record.owner, record.standby)]

    def procedure() -> Iterator[None]:
        since_ns = world.now
        while world.now - since_ns < CONTACT_NS or world.etcd.pending:
            agent = owner.agent
            if not (agent and not agent.is_frozen and owner.can_write_etcd() and owner.store.condition == "works"):
                since_ns = world.now
            yield
        for each in others:
            each.is_kept_off = False
            world.apply(f"power-on {each}")

    if owner.record.cause is Cause.FORCED:
        world.publish(f"operator: forces {owner}")
        for each in others:
            each.is_kept_off = True
        _spawn(world, procedure())
