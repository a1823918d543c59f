"""How a guest's spec changes when the guest is stopped, started, reconfigured or moved. Pure.

A command makes its request with one write, and the guest's owner completes or cancels it:

    start                starts_requested  -> the domain is found running, or is booted -> starts_handled
    stop                 shutdown=STOP     -> the domain ends -> a term of a stopped guest (stopped.py)
    configure --restart  shutdown=RESTART  -> the domain ends -> no standby -> boot with `change` -> `info` is updated
    a move by a reboot   the same, and move_to -> the domain ends -> the standby claims the guest, and boots it

`desired` stays RUNNING until the domain has ended, so the guest is protected while it shuts down. The request stays
until no standby can resume it, so it also applies after a failover at the last moment.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from checkpointd.cluster.machine import problems
from checkpointd.cluster.reports import EngineReport, HostReport
from checkpointd.ha.schema import Change, Desired, Guest, GuestSpec, Host, Shutdown
from checkpointd.ha.term import Cause, HostId
from checkpointd.util.cpu_policy import CpuPolicy
from checkpointd.util.domain_info import DomainInfo, EndReason
from checkpointd.util.problem import Problem

# -------------------------------------------------------------------- by a command


def is_to_run(spec: GuestSpec) -> bool:
    """Return whether the guest runs once all requests are complete."""
    return spec.desired is Desired.RUNNING and spec.shutdown in (None, Shutdown.RESTART)


def stop(guest: Guest, *, has_domain: bool = False, with_cluster: bool = False) -> GuestSpec:
    """Return the guest's spec with a request to stop it. Idempotent.

    With `with_cluster`, `cluster start` boots the guest again, unless it was stopped before. `has_domain` is whether
    the owner reports a domain, because the spec does not reflect `xl create` until that domain runs.
    """
    spec = replace(start_handled(guest.spec), failure=None)
    spec = replace(spec, starts_with_cluster=with_cluster and (spec.starts_with_cluster or is_to_run(spec)))
    if has_domain and spec.desired is Desired.STOPPED:
        spec = replace(spec, desired=Desired.RUNNING)
    if spec.desired is not Desired.RUNNING:
        return spec
    return replace(spec, shutdown=Shutdown.STOP, next_standby=spec.next_standby or guest.record.standby, move_to=None)


def start(spec: GuestSpec) -> GuestSpec:
    """Return the spec with a request to start the guest. A pending shutdown may have begun, so it becomes a restart.

    The request is added even if the spec shows the guest as running, because it may have just powered off.
    """
    if spec.desired is Desired.UNMANAGED:
        return spec
    spec = replace(spec, starts_requested=spec.starts_requested + 1)
    return replace(spec, desired=Desired.RUNNING, shutdown=spec.shutdown and Shutdown.RESTART, failure=None)


def configure(spec: GuestSpec, change: Change, standby: HostId) -> GuestSpec:
    """Return the spec with a request for a new definition, which `standby` has accepted. A running guest restarts."""
    shutdown = Shutdown.RESTART if is_to_run(spec) else spec.shutdown
    return replace(spec, change=change, shutdown=shutdown, next_standby=standby, move_to=None, failure=None)


def move(spec: GuestSpec, target: HostId) -> GuestSpec:
    """Return the spec with a request for a switchover to `target`. This clears `drained_from` unless that is `target`,
    so that `undrain --return-guests` does not undo the operator's move.
    """
    return replace(spec, move_to=target, drained_from=target if spec.drained_from == target else None)


def reboot_reason(spec: GuestSpec, engine: EngineReport | None, target: HostReport | None) -> Problem | None:
    """Return why a planned move to the host of `target` reboots a running guest; None if that move is live. The owner
    and the commands both use this, so that a command can name the reboot in advance.
    """
    if engine and engine.memory_problem:
        return engine.memory_problem
    ours, theirs = spec.info.cpu, CpuPolicy.parse(target.cpu if target else "")
    differs = ours.features and theirs.features and (ours.vendor != theirs.vendor or not ours.fits(theirs))
    return problems.CPU_DIFFERS if spec.mirrors_only and differs else None


def returns_to(guest: Guest, host: HostId) -> bool:
    """Return whether `undrain --return-guests` moves the guest to `host`, because a drain has moved it from there."""
    is_stopped = guest.record.is_stopped and guest.spec.desired is Desired.STOPPED
    return guest.spec.drained_from == host != guest.record.owner and (is_stopped or is_to_run(guest.spec))


def withdraw_unprotect(guest: Guest, before: GuestSpec) -> GuestSpec:
    """Undo a pending `unprotect`: return `before`, the guest's spec from before that command. If the owner has already
    removed the standby in order to leave the cluster, it is too late, and the present spec is returned.
    """
    is_final = guest.record.standby is None and guest.record.cause is Cause.STANDBY
    return guest.spec if is_final or guest.spec.desired is not Desired.UNMANAGED else replace(before, move_to=None)


def withdraw_start(guest: Guest, cause: Problem | None = None) -> GuestSpec:
    """Return the spec that undoes a request to start the guest. It requests a shutdown, because a boot may be in
    progress, and records `cause` as why the start has failed. A booted guest with a standby keeps its spec.
    """
    spec = guest.spec
    if (guest.record.standby and not guest.record.is_stopped) or not is_to_run(spec):
        return spec
    return replace(
        start_handled(spec), desired=Desired.STOPPED, shutdown=Shutdown.STOP, failure=problems.start_failed(cause)
    )


def withdraw_change(guest: Guest) -> GuestSpec:
    """Return the guest's spec without the new definition that `checkpointd configure` has requested, unless the guest
    may have booted with it. The request for a restart stays, because the guest's shutdown may have begun.
    """
    return replace(guest.spec, change=None) if guest.spec.shutdown else guest.spec


def without_requests(spec: GuestSpec) -> GuestSpec:
    """Return `spec` with any pending start, shutdown, switchover and change of definition cleared."""
    return replace(start_handled(spec), move_to=None, shutdown=None, change=None)


# -------------------------------------------------------------------- by the owner


def start_handled(spec: GuestSpec) -> GuestSpec:
    """Return the spec without a pending start, so that the guest stays stopped after its next poweroff."""
    return replace(spec, starts_handled=spec.starts_requested)


def ended(spec: GuestSpec, reason: EndReason | None) -> GuestSpec:
    """Return the spec of a guest whose domain has ended for `reason`: stopped, unless a start or restart is pending."""
    boots = spec.shutdown is Shutdown.RESTART or spec.is_start_pending
    return replace(spec, desired=Desired.RUNNING if boots else Desired.STOPPED, ended=reason)


def shutdown_completed(spec: GuestSpec) -> GuestSpec:
    """Return `spec` marked as stopped, with its shutdown request cleared. Use it once no host can resume the guest."""
    return replace(ended(spec, spec.ended), shutdown=None)


def cancelled(spec: GuestSpec, failure: Problem) -> GuestSpec:
    """Return `spec` with `failure` recorded and all pending requests cleared, so that none takes effect later."""
    return replace(without_requests(spec), failure=failure)


def on_owner(spec: GuestSpec, owner: HostId) -> GuestSpec:
    """Return the spec as it applies on `owner`. A pending change that adds or resizes disks is dropped and marked as
    failed if it was checked on another host, because the data of those disks is there.
    """
    if spec.change_host not in (None, owner):
        return replace(spec, change=None, failure=problems.CHANGE_AFTER_MOVE)
    return spec


def with_origin(spec: GuestSpec, owner: HostId, hosts: Mapping[HostId, Host]) -> GuestSpec:
    """Return the spec with `drained_from` naming the drained host that the guest is leaving, or cleared once it is back
    there. If the guest passes through two drained hosts, the field keeps the first.
    """
    drained = {id_ for id_, host in hosts.items() if host.drain}
    if owner in drained:
        return spec if spec.drained_from in drained else replace(spec, drained_from=owner)
    return replace(spec, drained_from=None) if spec.drained_from == owner else spec


def to_boot(spec: GuestSpec) -> DomainInfo:
    """Return the definition for the guest's next boot: that of a pending `configure`, or else the present one."""
    return spec.change.info if spec.change else spec.info


def running(spec: GuestSpec, info: DomainInfo | None, *, has_standby: bool) -> GuestSpec:
    """Return the spec updated for a domain that runs: with its definition, and without the requests that its boot has
    completed. `info` describes that domain, and is None if it is not known yet.
    """
    spec = replace(spec, desired=Desired.RUNNING, ended=None)
    if info and (info.name, info.config, info.disks) != (spec.name, spec.info.config, spec.info.disks):
        spec = replace(spec, info=info)
    if spec.shutdown:
        return spec
    spec = start_handled(spec)
    if spec.failure and spec.failure.code == "start-failed":
        spec = replace(spec, failure=None)
    if info and spec.change:
        spec = replace(spec, info=info, change=None)
    # A guest whose shutdown has timed out may still complete it.
    starts = spec.starts_with_cluster and spec.failure == problems.SHUTDOWN_TIMEOUT
    return replace(spec, starts_with_cluster=starts, next_standby=None if has_standby else spec.next_standby)
