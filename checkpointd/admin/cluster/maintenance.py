"""The commands drain and undrain. Each changes one host in etcd, and then watches the agents move the guests.

A drain by an operator is complete when the guests are protected without the host. The drain of a shutdown only keeps
them running: the host is expected back sooner than their disks could be copied. That of a poweroff has a time
limit, because the host may run on a battery.
"""

from __future__ import annotations

import time
from collections.abc import Container, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from checkpointd.admin.cluster.client import UNCHANGED, Survey
from checkpointd.admin.cluster.guest_commands import Operations
from checkpointd.cluster.machine import lifecycle
from checkpointd.cluster.reports import DomainState, HostReport
from checkpointd.cluster.summary import GuestSummary
from checkpointd.daemon import poweroff, systemd
from checkpointd.daemon.states import GuestState
from checkpointd.ha.schema import Drain, Host
from checkpointd.ha.term import HostId
from checkpointd.util.errors import ClusterError, ProtectionLostError

# s without progress, after which a shutdown takes its guests down. It allows for the reboot of their standby, or of
# an etcd member.
STALL_LIMIT: Final = 600.0
# s for the three phases of a poweroff. Their sum is below TimeoutStopSec of checkpointd.service.
SITE_LIMIT: Final = 15.0  # for the other hosts on a UPS to power off too; the default HOSTSYNC of NUT's upsmon
MOVE_LIMIT: Final = 60.0  # a guest waits up to 20 s for its turn, and its switchover takes seconds
GUEST_SHUTDOWN_LIMIT: Final = 180.0  # a guest's systemd allows each of its services 90 s


class Maintenance(Operations):
    """Implements `drain` and `undrain`. Each method raises a CheckpointdError if it is refused or misses its goal."""

    # ------------------------------------------------------------ drain

    def drain(self, name: str) -> None:
        """Move the guests and replicas of a host to the others, and wait until those guests are protected again. In a
        cluster of two hosts they cannot be, which is reported before the change.
        """
        survey = self._begin()
        host = survey.host(name)
        guests = _affected(survey, host)
        owned = [each for each in guests if each.host == name]
        if owned and not survey.alternatives_to(host.id):
            raise ClusterError(
                f"No other host is up and undrained, so {_names(owned)} cannot move. {UNCHANGED} Start or undrain "
                "another host. To power all hosts off, use `checkpointd cluster shutdown`."
            )
        has_third_host = len(survey.state.hosts) > 2
        self._output.data["unprotected"] = [] if has_third_host else [each.name for each in guests]
        if guests and not has_third_host:
            self._output.line(
                f"The cluster has no third host. {_names(guests)} will be unprotected until "
                f"`checkpointd undrain {name}`."
            )
        elif survey.guests_on(host.id) and len(survey.alternatives_to(host.id)) < 2:
            self._output.line(f"The drain cannot complete until two hosts besides {name} are up and undrained.")
        for guest in owned:
            self._warn_of_added_disks(survey.state.guests[guest.uuid].spec, host)
        self._name_reboots(survey, host)
        self._set_drain(survey, host, Drain.BOTH if host.is_shutting_down else Drain.OPERATOR)
        self._await_drained(survey, host, protected=has_third_host)

    def _name_reboots(self, survey: Survey, host: Host) -> None:
        for uuid in survey.guests_on(host.id):
            if (record := survey.state.guests[uuid].record).owner == host.id:
                self._name_reboot(survey, uuid, record.standby)

    def _await_drained(self, before: Survey, host: Host, *, protected: bool) -> None:
        """Wait until all guests have left a host. With `protected`, also until all are protected at the same time."""
        owned, unreported = _owned(before, host), set(before.guests_on(host.id))
        for survey in self._surveys(f"The drain of {host.name} is not complete yet"):
            if host.id in survey.state.hosts and survey.state.hosts[host.id].drain in (None, Drain.SHUTDOWN):
                raise ClusterError(f"Another command has undrained {host.name}. See `checkpointd history`.")
            self._report_moves(survey, host, owned)
            pending = []
            for guest in _affected(survey, host):
                if not (outcome := _outcome(survey, guest, host, protected=protected)):
                    pending.append(guest)
                elif guest.uuid in unreported:
                    unreported.remove(guest.uuid)
                    self._output.line(outcome)
            if not pending:
                break
            stuck = [each for each in pending if self._stays_unprotected(survey, each.uuid)]
            is_idle = bool(stuck) and not any(each.is_progressing for each in pending)  # the others are queued
            if self._has_lasted("idle", is_idle) or stuck == pending:
                if survey.guests_on(host.id):
                    raise ClusterError(_reasons(f"{host.name} is not empty.", pending))
                raise ProtectionLostError(_reasons(f"{host.name} is empty, but not all guests are protected.", pending))
            self._output.progress(_progress(pending))
        self._output.line(f"{host.name} {'runs no guest' if survey.guests_on(host.id) else 'is empty'}.")

    def _report_moves(self, survey: Survey, host: Host, owned: set[str]) -> None:
        """Report each of the guests `owned` that now runs on another host, and remove it from that set."""
        for guest in survey.summary.guests:
            if guest.uuid in owned and guest.host != host.name and survey.is_running(guest.uuid):
                owned.remove(guest.uuid)
                self._output.line(f"{guest.name} -> {guest.host}{self.pause_of(survey.host(guest.host), guest.uuid)}.")

    # ------------------------------------------------------------ drain --shutdown

    def drain_for_shutdown(self) -> None:
        """Announce this host's reboot, and wait until no running guest depends on the host.

        A guest that still runs here afterwards goes down. So no problem ends the wait for it, not even the loss of
        etcd. Only STALL_LIMIT seconds without progress do.
        """
        survey, watch = self._client.survey(), _ProgressWatch()
        if (host := survey.state.hosts.get(self._client.host)) is None:
            return
        owned = _owned(survey, host)
        self._name_reboots(survey, host)
        self._output.plan(None if host.is_shutting_down else f"drain {host.name}")
        while True:
            systemd.notify(systemd.extend_timeout(STALL_LIMIT))
            self._announce_reboot(survey)
            survey = self._client.survey()
            self._report_moves(survey, host, owned)
            running = (each for each in survey.summary.guests if each.state is not GuestState.STOPPED)
            if not (pending := [each for each in running if not _has_left(survey, each, host)]):
                break
            stuck = [each for each in pending if self.is_stuck(survey, each.uuid) and not _may_move(survey, each, host)]
            if stuck == pending or watch.has_stalled(survey, pending):
                raise ClusterError(_reasons(f"{host.name} is not empty. Its guests go down with it.", pending))
            systemd.notify(systemd.status(_progress(pending)))
            self._output.progress(_progress(pending))
            self._deadline.sleep(self.interval, f"{host.name} is not empty yet.")
        # Only this host can name the second copy of a guest that has just stopped. No other could start it without.
        while _owns_single_copy(survey, host) and not self._has_lasted("single copy", True):
            self._deadline.sleep(self.interval, f"{host.name} has the only copy of a stopped guest.")
            survey = self._client.survey()
        self._output.line(f"{host.name} {'runs no guest' if survey.guests_on(host.id) else 'is empty'}.")

    def drain_for_poweroff(self, run_dir: Path) -> None:
        """Announce this host's poweroff, and wait up to MOVE_LIMIT for its guests to move. Then have the agent shut
        down the remaining guests, and raise ClusterError if that exceeds GUEST_SHUTDOWN_LIMIT. They boot again when
        their owner or standby is up. If all hosts power off, no guest is moved, because a move leaves it with one copy.
        """
        survey = self._client.survey()
        if (host := survey.state.hosts.get(self._client.host)) is None:
            return
        owned = _owned(survey, host)
        self._output.plan(f"drain {host.name}, and shut down the guests that cannot move")
        poweroff.announce(run_dir)
        end = time.monotonic() + SITE_LIMIT
        while _can_leave(survey, host) and time.monotonic() < end:
            self._deadline.sleep(self.interval, f"{host.name} is not empty yet.")
            survey = self._client.survey()
        end = time.monotonic() + MOVE_LIMIT
        while _can_leave(survey, host) and _has_quorum(survey) and time.monotonic() < end:
            self._announce_reboot(survey)
            self._deadline.sleep(self.interval, f"{host.name} is not empty yet.")
            survey = self._client.survey()
            self._report_moves(survey, host, owned)

        ending = {id_ for id_, report in survey.reports.items() if report.poweroff_announced}
        poweroff.begin(run_dir)
        self._output.changed = True
        end = time.monotonic() + GUEST_SHUTDOWN_LIMIT
        # Only this host is queried: without quorum, each survey takes seconds.
        while (report := self._client.query([host])[0].get(host.id)) is None or not _is_idle(report, ending):
            if time.monotonic() >= end:
                raise ClusterError(
                    f"Not all guests of {host.name} have shut down within {GUEST_SHUTDOWN_LIMIT:g} s. The poweroff "
                    "continues, so they may crash. After the next boot, check their logs and `checkpointd history`."
                )
            self._output.progress(f"Waiting for the guests of {host.name} to shut down")
            self._deadline.sleep(self.interval, f"The guests of {host.name} have not shut down yet.")
        self._announce_reboot(survey)  # so that the owners wait for this host, instead of copying to another one
        self._output.line(f"{host.name} runs no guest. Those that have not moved boot when one of their hosts is up.")

    def _announce_reboot(self, survey: Survey) -> None:
        """Mark this host in etcd as shutting down, unless it is marked already. Without quorum, nothing happens."""
        host = survey.state.hosts.get(self._client.host)
        if host and not host.is_shutting_down and _has_quorum(survey):
            self._latest = survey
            with suppress(ClusterError):  # the next poll retries
                self._set_drain(survey, host, Drain.BOTH if host.drain else Drain.SHUTDOWN)

    # ------------------------------------------------------------ undrain

    def undrain(self, name: str, *, returning: bool = False) -> list[str]:
        """Let a host be a standby again, which cancels the rest of its drain. Return the UUIDs of the guests that the
        drain has moved away. With `returning`, also wait until the host is ready for replicas, so that the caller can
        move those guests back. Otherwise print the command that does so.
        """
        survey = self._begin()
        host = survey.host(name)
        guests = sorted(survey.state.guests.values(), key=lambda each: each.spec.name)
        away = {each.spec.info.uuid: each.spec.name for each in guests if lifecycle.returns_to(each, host.id)}
        names = ", ".join(away.values())
        if away and returning:
            self._output.plan(f"undrain {host.name}, and move {names} to it")
        self._set_drain(survey, host, None)
        self._output.line(f"{host.name} can be a standby again.")
        for guest in map(survey.guest, survey.guests_on(host.id) if host.drain else ()):
            if guest.learner and not guest.moving_to:
                self._output.line(f"{guest.name} no longer needs {guest.learner.host} in place of {host.name}.")
        if away and not returning:
            self._output.line(f"To move {names} back, run `checkpointd undrain {host.name} --return-guests`.")
        elif away:
            self._await_standbys(host.name)
        elif returning:
            self._output.line("No guest has to move back.")
        return list(away)

    def await_all_protected(self) -> None:
        """Wait until every guest that should run is at its chosen level."""
        for survey in self._surveys("Not all guests are protected yet"):
            self._specs = {uuid: guest.spec for uuid, guest in survey.state.guests.items()}
            pending = [each for each in survey.summary.guests if not each.is_settled]
            if not pending:
                break
            stuck = [each for each in pending if self._stays_unprotected(survey, each.uuid)]
            if stuck == pending:
                raise ProtectionLostError(_reasons("Not all guests are protected.", stuck))
            self._output.progress(_progress(pending))
        self._output.line("All guests are protected.")

    def _set_drain(self, survey: Survey, host: Host, drain: Drain | None) -> None:
        new = replace(host, drain=drain)
        self._output.plan(None if new == host else f"{'drain' if drain else 'undrain'} {host.name}")

        def write() -> bool:
            found = self._client.store.update_host(host, new)
            if host.is_shutting_down and found == host.after_boot:  # the host's agent has just started
                return self._client.store.update_host(found, new.after_boot) == new.after_boot
            return found == new

        self._commit(survey, new, lambda: new == host or write())
        self._output.changed |= new != host


class _ProgressWatch:
    """Detects a drain in which nothing advances."""

    def __init__(self) -> None:
        self._remaining: dict[str, int] = {}  # bytes of each guest's copy at the last call, by UUID
        self._fewest_pending: int | None = None
        self._advanced = time.monotonic()

    def has_stalled(self, survey: Survey, pending: Sequence[GuestSummary]) -> bool:
        """Return whether a drain has made no progress for STALL_LIMIT seconds: the number of `pending` guests has not
        fallen, and no sync that they wait for has advanced.
        """
        # A queued sync waits for those of other guests.
        is_queued = any(each.detail and each.detail.code in ("sync-queued", "move-queued") for each in pending)
        relevant = survey.summary.guests if is_queued else pending
        remaining = {each.uuid: each.remaining_bytes for each in relevant if each.remaining_bytes is not None}
        has_copied = any(now < self._remaining.get(uuid, now) for uuid, now in remaining.items())
        self._remaining |= remaining
        if self._fewest_pending is None or len(pending) < self._fewest_pending:
            self._fewest_pending, self._advanced = len(pending), time.monotonic()
        if has_copied:
            self._advanced = time.monotonic()
        return time.monotonic() - self._advanced >= STALL_LIMIT


def _affected(survey: Survey, host: Host) -> list[GuestSummary]:
    """Return the guests that a drain of `host` waits for: those for which it has or has had a role, because an
    interrupted drain may have left one unprotected. If the host sends no report, return all guests.
    """
    present = survey.guests_on(host.id)
    return [
        each
        for each in survey.summary.guests
        if each.uuid in survey.state.guests
        and (each.uuid in present or host.id not in survey.reports or survey.report(host.id, each.uuid).stored)
    ]


def _owned(survey: Survey, host: Host) -> set[str]:
    return {each.uuid for each in survey.summary.guests if each.host == host.name}


def _owns_single_copy(survey: Survey, host: Host) -> bool:
    """Return whether `host` owns a guest that is not stopped, or a stopped guest that has no standby."""
    records = (survey.state.guests[uuid].record for uuid in survey.guests_on(host.id))
    return any(each.owner == host.id and not (each.is_stopped and each.standby) for each in records)


def _has_left(survey: Survey, guest: GuestSummary, host: Host) -> bool:
    """Return whether `guest` has left `host`: the host is not its owner or standby, and has no domain of it."""
    has_role = host.name in (guest.host, guest.standby) or guest.uuid in survey.guests_on(host.id)
    return not has_role and survey.report(host.id, guest.uuid).domain is DomainState.ABSENT


def _may_move(survey: Survey, guest: GuestSummary, host: Host) -> bool:
    """Return whether a shutdown's drain should keep waiting for a stuck guest: `host` owns it and may still run it, and
    another host is up or has announced its reboot.
    """
    runs = host.id not in survey.reports or survey.report(host.id, guest.uuid).domain is not DomainState.ABSENT
    others = (each for each in survey.state.hosts.values() if each.id != host.id)
    return guest.host == host.name and runs and any(it.id in survey.reports or it.is_shutting_down for it in others)


def _has_quorum(survey: Survey) -> bool:
    return survey.summary.etcd.quorum and not survey.state.frozen


def _can_leave(survey: Survey, host: Host) -> bool:
    """Return whether a drain of `host` is both needed and possible: a running guest still has a role or a domain there,
    and another host is up and not about to shut down.
    """
    others = (each for each in survey.hosts_up if each.id != host.id and not each.is_shutting_down)
    stays_up = any(not survey.reports[each.id].poweroff_announced for each in others)
    running = (each for each in survey.summary.guests if each.state is not GuestState.STOPPED)
    return stays_up and not all(_has_left(survey, each, host) for each in running)


def _is_idle(report: HostReport, ending: Container[HostId]) -> bool:
    """Return whether the host of `report` can power off now: no guest is still shutting down there, or may move there,
    and it receives no last writes from the hosts `ending`, which power off too.

    A domain that an operator has paused is ignored, because it cannot shut down.
    """
    for guest in report.guests.values():
        if guest.stored is None:
            continue
        is_ending = guest.engine if guest.domain is DomainState.ABSENT else guest.domain is not DomainState.PAUSED
        receives = guest.replica and guest.replica.peer_connected and guest.stored.record.owner in ending
        if is_ending or receives or (not report.etcd_problem and (guest.replica or guest.held)):
            return False
    return True


def _outcome(survey: Survey, guest: GuestSummary, host: Host, *, protected: bool) -> str | None:
    """Return the line that reports a guest for which the drain of `host` is complete; None if it is not complete.
    `protected`: it is complete only once the guest is protected again or, if stopped, has two copies elsewhere.
    """
    has_left = _has_left(survey, guest, host) and survey.state.guests[guest.uuid].spec.learner != host.id
    if guest.state is GuestState.STOPPED:
        if has_left and len(guest.copies) == 2:
            return f"{guest.name} is stopped. Its disks are on {' and '.join(guest.copies)}."
        can_start = guest.host != host.name and guest.host in guest.copies
        return f"{guest.name} is stopped, and can start on {guest.host}." if can_start and not protected else None
    if has_left and guest.is_at_level:
        return f"{guest.name} is {guest.level} by {guest.standby}."
    if has_left and not protected and survey.is_running(guest.uuid):
        return f"{guest.name} runs on {guest.host}, unprotected."
    return None


def _progress(pending: Sequence[GuestSummary]) -> str:
    """Return a drain's progress line: the activity of the `pending` guest that is nearest to done, and their number."""
    first = min(pending, key=lambda it: (not it.is_progressing, it.learner is not None, it.remaining_bytes or 0))
    return f"{first.name}: {first.activity}" + f" ({len(pending)} guests left)" * (len(pending) > 1)


def _reasons(heading: str, guests: Sequence[GuestSummary]) -> str:
    return "\n  ".join([heading, *(f"{each.name}: {each.detail or each.activity}" for each in guests)])


def _names(guests: Sequence[GuestSummary]) -> str:
    return ", ".join(each.name for each in guests)
