"""Plays the demo: protects a guest, kills its host in the middle of an epoch, and proves that nothing was lost."""

from __future__ import annotations

import signal
import time
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from checkpointd.daemon.units import format_duration
from checkpointd.demo.proof import Verdict, prove_guest
from checkpointd.demo.rig import Daemon, Rig
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.hypervisor.embedded.kv import Load, UdpTransport
from checkpointd.util.errors import CheckpointdError

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from checkpointd.hypervisor.embedded.kv import LoadReport
    from checkpointd.util.domain import DomainInfo

DOMID = 4
DISK = "8MiB"
# Each client waits for its answer before it asks again. An answer takes an epoch, so this is also the writes an epoch.
CLIENTS = 12
# The host dies in the middle of this epoch, counted by parts: all its pages are on the wire, its end is not.
FATAL_PART = 80
# s; a Ctrl-C reaches the processes one after the other. Wait so long for our own, so that the demo reports the Ctrl-C
# and not the end of a daemon that got it first.
CTRL_C = 1.0
ROW_EVERY = 0.5  # s
AFTERWARDS = 3.0  # s of service on the other side before the proof
SWITCHED_OFF = 10.0  # s; a guest that is switched off takes milliseconds, and a busy machine longer


class DemoError(CheckpointdError):
    """The demo could not be finished; the message says where it stopped."""


@dataclass(frozen=True, slots=True)
class Figures:
    """The results of the demo. `ok`: everything was proved."""

    ok: bool
    seed: int
    interval_ns: int
    memory_bytes: int
    acked_epoch: int  # the last that the dead primary knew to be acknowledged
    activated_epoch: int
    pause_p50_ns: int | None
    pause_p99_ns: int | None
    sent_bytes: int
    failover_ms: int  # from the kill to the guest running again
    longest_wait_ms: int  # of any client for an answer, the failover in it
    answered: int
    unanswered: int
    violations: list[str]
    proved_step: int
    compared_pages: int
    memory_difference: str

    def as_dict(self) -> dict[str, Any]:
        return asdict(self)


def run(directory: Path, *, interval: int, memory: str, seed: int, say: Callable[[str], None]) -> Figures:
    """Play the demo in `directory`; `interval` in ns, `memory` as for `guest --memory`. Raises RigError, DemoError."""
    with Rig(directory) as rig:
        say(f"a guest, {memory} of memory with a key-value store, and a disk; its host is a process of its own")
        guest = rig.guest(DOMID, "--memory", memory, "--disk", DISK)
        rig.guest_is_up(guest)
        info = EmbeddedHypervisor("primary", rig.run_dir).find(domid=DOMID)
        say("a secondary and a primary, which talk over loopback, encrypted")
        secondary = rig.secondary().ready()
        primary = rig.primary(
            DOMID,
            "--interval",
            format_duration(interval),
            faults=f"primary.after-pause>ship.end@{FATAL_PART}=kill-host+kill",  # the first copy does not count
        )
        primary.state("protected")
        say(
            f"protected: an epoch every {format_duration(interval)}; what it sends leaves once the secondary has "
            f"that epoch\n{CLIENTS} clients (--seed {seed}) write to it at udp://{info.config['address']}\n"
        )
        transports = [UdpTransport(str(info.config["address"])) for _ in range(CLIENTS)]
        loads = [Load(transport, seed=seed + n, disk=True) for n, transport in enumerate(transports)]
        for load in loads:
            load.start()
        last = _watch(rig, primary, say)
        killed = time.monotonic()
        say(
            "\nin the middle of an epoch, its pages sent and its end not: SIGKILL to the guest's host "
            f"(pid {guest.pid}) and to the primary (pid {primary.pid})"
        )
        _check_killed(guest, primary)
        secondary.state("active")
        failover = time.monotonic() - killed
        standby = rig.status("secondary")["domains"][0]
        say(
            "the secondary heard nothing, found the host gone, stored that it runs the guest from now on (term "
            f"{standby['term']}),\nand runs it from epoch {standby['committed_epoch']}, the last whole one: "
            f"{failover * 1000:.0f} ms after the kill. Its answers are not held there: it is unprotected"
        )
        time.sleep(AFTERWARDS)  # the clients go on; nothing is waited for
        # Stop the clients while the guest still answers: each asks for all its keys once more.
        reports = [load.stop() for load in loads]
        verdict = prove_guest(rig.run_dir, DOMID)
        _boot_from_disk(rig, info, memory)
        after = [load.booted() for load in loads]
        lost = [text for old, new in zip(reports, after, strict=True) for text in new.violations[len(old.violations) :]]
        for transport in transports:
            transport.close()
        return _judge(say, last, standby, reports, verdict, lost, seed, interval, info.ram_pages, failover)


def _boot_from_disk(rig: Rig, info: DomainInfo, memory: str) -> None:
    """Switch the guest off where it runs now, and start it anew from the disk that it has there."""
    hypervisor = EmbeddedHypervisor("secondary", rig.run_dir)
    toolstack.destroy(hypervisor.find(domid=DOMID))
    deadline = time.monotonic() + SWITCHED_OFF
    while hypervisor.domains():
        if time.monotonic() > deadline:
            raise DemoError("the guest was switched off, and its host does not end")
        time.sleep(0.01)
    options = ("--namespace", "secondary", "--uuid", info.uuid, "--listen", str(info.config["address"]))
    rig.guest_is_up(rig.guest(DOMID, "--memory", memory, "--disk", DISK, *options))


def _watch(rig: Rig, primary: Daemon, say: Callable[[str], None]) -> dict[str, Any]:
    """Show a row of figures twice a second until the primary dies. Return its last status."""
    say(
        "pause: the guest stands still for an epoch, median and 99 of 100; dirty: pages of the last epoch; "
        "sent: in all;\nlag: epochs taken and not acknowledged\n"
    )
    say(f"{'time':>6} {'state':<10} {'epoch':>7} {'pause':>9} {'p99':>9} {'dirty':>6} {'sent':>10} {'lag':>4}")
    began, last = time.monotonic(), rig.status("primary")
    while not primary.ended(ROW_EVERY):
        last = rig.status("primary") or last
        row = (
            f"{time.monotonic() - began:5.1f}s",
            f"{last['state']:<10}",
            f"{last['epoch']:>7}",
            _us(last["pause_p50_ns"]),
            _us(last["pause_p99_ns"]),
            f"{last['dirty_pages']:>6}",
            f"{last['sent_bytes'] / 1e6:>7.1f} MB",
            f"{last['in_flight']:>4}",
        )
        say(" ".join(row))
    return last


def _us(nanoseconds: int | None) -> str:
    return f"{(nanoseconds or 0) / 1000:6.0f} µs"


def _check_killed(*daemons: Daemon) -> None:
    for daemon in daemons:
        if daemon.wait() != -signal.SIGKILL:
            time.sleep(CTRL_C)
            raise DemoError(f"{daemon.name} was to be killed, but ended by itself\n{daemon.tail()}")


def _judge(
    say: Callable[[str], None],
    last: dict[str, Any],
    standby: dict[str, Any],
    reports: list[LoadReport],
    verdict: Verdict,
    lost: list[str],
    seed: int,
    interval: int,
    ram_pages: int,
    failover: float,
) -> Figures:
    """Tell how it went. `lost`: violations that clients have seen after the guest's boot from its disk."""
    violations = [text for report in reports for text in report.violations]
    answered = sum(report.answered for report in reports)
    silent = sum(report.silent for report in reports)
    longest = max(report.longest_wait for report in reports)
    # The status was read up to a row's time before the kill, so more epochs may have been acked since, but not fewer.
    epochs_fit = last["acked_epoch"] <= standby["committed_epoch"]
    ok = verdict.equal and not violations and not lost and epochs_fit and answered > 0
    say(
        f"\nmemory   all {verdict.pages} pages of the guest, and its disk, after {verdict.step} steps: "
        + ("equal, bit for bit, to a replay of its input log from the start" if verdict.equal else verdict.difference)
    )
    say(
        f"clients  {answered} requests answered, {silent} never; longest wait, with the failover in it, "
        f"{longest * 1000:.0f} ms;\n         "
        + (
            f"{len(violations)} VIOLATIONS: {violations[0]}"
            if violations
            else "no answered write vanished, no counter went back"
            if answered
            else "no client got an answer"
        )
    )
    say(
        "disk     the guest was switched off, and started anew from its disk on this side:\n         "
        + (f"{len(lost)} VIOLATIONS: {lost[0]}" if lost else "all that it had answered to have saved is there")
    )
    if not epochs_fit:
        say(
            f"epochs   epoch {last['acked_epoch']} was acknowledged, and the guest runs from epoch "
            f"{standby['committed_epoch']}"
        )
    say("\nNothing was lost." if ok else f"\nFAILED. The same clients again: --seed {seed} (and --keep, for the logs)")
    return Figures(
        ok=ok,
        seed=seed,
        interval_ns=interval,
        memory_bytes=ram_pages * 4096,
        acked_epoch=last["acked_epoch"],
        activated_epoch=standby["committed_epoch"],
        pause_p50_ns=last["pause_p50_ns"],
        pause_p99_ns=last["pause_p99_ns"],
        sent_bytes=last["sent_bytes"],
        failover_ms=round(failover * 1000),
        longest_wait_ms=round(longest * 1000),
        answered=answered,
        unanswered=silent,
        violations=violations + lost,
        proved_step=verdict.step,
        compared_pages=verdict.pages,
        memory_difference=verdict.difference,
    )
