"""The demo: protects a guest, kills its host in the middle of an epoch, and verifies that nothing was lost."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from checkpointd.daemon.units import format_duration
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import CheckpointdError
from deploy.demos.kv import KvLoad, LoadReport, UdpTransport
from deploy.demos.proof import ProofResult, prove_guest
from deploy.demos.rig import Daemon, Rig

DOMID = 4
DISK = "8MiB"
# Each client has one request outstanding, and a response takes one epoch. So this is also the writes per epoch.
CLIENTS = 12
# The host is killed in this epoch, counted by parts, after its pages are sent and before its end marker.
FATAL_PART = 400
FATAL_PART_AT_INTERVAL = 80  # with --interval, which takes fewer epochs
# s; Ctrl-C reaches the processes one after the other. The demo waits this long for its own SIGINT, so that it does not
# report the exit of a daemon instead.
CTRL_C = 1.0
ROW_EVERY = 0.5  # s
AFTERWARDS = 3.0  # s of service on the secondary before the verification


class DemoError(CheckpointdError):
    """The demo has failed before the verification."""


@dataclass(frozen=True, slots=True)
class Checks:
    """What the verification after a failover has found."""

    reports: list[LoadReport]
    proof: ProofResult
    lost: list[str]  # violations that clients found after the boot from disk

    @property
    def violations(self) -> list[str]:
        return [text for report in self.reports for text in report.violations]

    @property
    def answered(self) -> int:
        return sum(report.answered for report in self.reports)

    @property
    def unanswered(self) -> int:
        return sum(report.unanswered for report in self.reports)

    @property
    def longest_wait_ms(self) -> int:
        return round(1000 * max(report.longest_wait for report in self.reports))

    @property
    def ok(self) -> bool:
        return self.proof.equal and not self.violations and not self.lost and self.answered > 0


@dataclass(frozen=True, slots=True)
class DemoResult:
    """The results of any of the demos. `ok`: all checks have passed. `measured`: the values of this demo alone."""

    ok: bool
    seed: int
    checks: Checks
    measured: dict[str, object]

    def as_dict(self) -> dict[str, object]:
        """Return the object that --json prints."""
        checks = self.checks
        return {
            "ok": self.ok,
            "seed": self.seed,
            **self.measured,
            "answered": checks.answered,
            "unanswered": checks.unanswered,
            "violations": checks.violations + checks.lost,
            "proved_step": checks.proof.step,
            "compared_pages": checks.proof.pages,
            "memory_difference": checks.proof.difference,
        }


def interval_option(interval: int | None) -> tuple[str, ...]:
    """Return the primary's arguments for an interval in ns. None: output starts the checkpoints."""
    return ("--interval", format_duration(interval)) if interval else ()


def run(directory: Path, *, interval: int | None, memory: str, seed: int, output: Callable[[str], None]) -> DemoResult:
    """Run the demo in `directory`; `interval` in ns, `memory` as for `guest --memory`. Raises RigError, DemoError."""
    with Rig(directory) as rig:
        output(f"Starting a guest with {memory} of memory, a disk and a key-value store. Its host is a process.")
        guest = rig.guest(DOMID, "--memory", memory, "--disk", DISK)
        rig.guest_is_up(guest)
        info = EmbeddedHypervisor("primary", rig.run_dir).find(domid=DOMID)
        output("Starting a secondary and a primary, connected over loopback with CURVE encryption.")
        secondary = rig.secondary().ready()
        fatal = FATAL_PART_AT_INTERVAL if interval else FATAL_PART
        primary = rig.primary(
            DOMID,
            *interval_option(interval),
            faults=f"primary.after-pause>send.end@{fatal}=kill-host+kill",  # the full sync does not count
        )
        primary.state("protected")
        when = f"every {format_duration(interval)}" if interval else "whenever output waits"
        output(
            f"The guest is protected: one epoch {when}. Its output is released when the "
            f"secondary acknowledges.\n{CLIENTS} clients (--seed {seed}) write to udp://{info.config['address']}.\n"
        )
        transports = [UdpTransport(str(info.config["address"])) for _ in range(CLIENTS)]
        loads = [KvLoad(transport, seed=seed + n, disk=True) for n, transport in enumerate(transports)]
        for load in loads:
            load.start()
        last = _watch(rig, primary, output)
        killed = time.monotonic()
        output(
            f"\nKilled the guest's host (pid {guest.pid}) and the primary (pid {primary.pid}) with SIGKILL, in the "
            "middle of an epoch."
        )
        check_killed(guest, primary)
        secondary.state("active")
        failover = time.monotonic() - killed
        replica = rig.status("secondary")["domains"][0]
        output(
            "The heartbeat timed out. The secondary fenced the host and resumed the guest from epoch "
            f"{replica['committed_epoch']} (term {replica['term']}),\n"
            f"{failover * 1000:.0f} ms after the kill. The guest now runs unprotected."
        )
        time.sleep(AFTERWARDS)  # the clients continue
        checks = verify(rig, info, memory, loads)
        for transport in transports:
            transport.close()
        return _report(output, last, replica, checks, seed, interval, info.ram_pages, failover)


def verify(rig: Rig, info: DomainInfo, memory: str, loads: list[KvLoad]) -> Checks:
    """Stop the clients, compare the promoted guest with a replay, and boot it from the secondary's disk."""
    reports = [load.stop() for load in loads]  # while the guest still responds: each reads all its keys once more
    proof = prove_guest(rig.run_dir, DOMID)
    _boot_from_disk(rig, info, memory)
    after = [load.booted() for load in loads]
    lost = [text for old, new in zip(reports, after, strict=True) for text in new.violations[len(old.violations) :]]
    return Checks(reports, proof, lost)


def _boot_from_disk(rig: Rig, info: DomainInfo, memory: str) -> None:
    """Destroy the guest on the secondary, and boot it from the disk there."""
    hypervisor = EmbeddedHypervisor("secondary", rig.run_dir)
    toolstack.destroy(hypervisor.find(domid=DOMID))
    options = ("--namespace", "secondary", "--uuid", info.uuid, "--listen", str(info.config["address"]))
    rig.guest_is_up(rig.guest(DOMID, "--memory", memory, "--disk", DISK, *options))


def _watch(rig: Rig, primary: Daemon, output: Callable[[str], None]) -> dict[str, Any]:
    """Print a row of statistics twice a second until the primary exits. Return its last status."""
    output(
        "pause, p99: time that the guest is suspended per epoch, median and 99th percentile\n"
        "dirty: pages in the last epoch; sent: total; lag: unacknowledged epochs; latency: mean wait of a reply\n"
    )
    output(
        f"{'time':>6} {'state':<10} {'epoch':>7} {'pause':>9} {'p99':>9} {'dirty':>6} {'sent':>10} {'lag':>4} "
        f"{'latency':>9}"
    )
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
            _us(last["latency_ns"]),
        )
        output(" ".join(row))
    return last


def _us(nanoseconds: int | None) -> str:
    return f"{(nanoseconds or 0) / 1000:6.0f} µs"


def check_killed(*daemons: Daemon) -> None:
    for daemon in daemons:
        if daemon.wait() != -signal.SIGKILL:
            time.sleep(CTRL_C)
            raise DemoError(
                f"{daemon.name} exited before it was killed. The demo was aborted. Fix the cause in its log below, "
                f"then retry.\n{daemon.tail()}"
            )


def report_checks(output: Callable[[str], None], checks: Checks) -> None:
    proof, violations, lost = checks.proof, checks.violations, checks.lost
    output(
        f"\nmemory   all {proof.pages} pages and the disk after {proof.step} steps: "
        + ("identical to a replay of the input log" if proof.equal else proof.difference)
    )
    output(
        f"clients  {checks.answered} requests answered, {checks.unanswered} unanswered; longest wait, including the "
        f"failover: {checks.longest_wait_ms} ms;\n         "
        + (
            f"{len(violations)} VIOLATIONS: {violations[0]}"
            if violations
            else "no acknowledged write was lost, and no counter decreased"
            if checks.answered
            else "no client received a response"
        )
    )
    output(
        "disk     the guest was destroyed, and booted from the secondary's disk:\n         "
        + (f"{len(lost)} VIOLATIONS: {lost[0]}" if lost else "every flushed write is present")
    )


def conclusion(ok: bool, seed: int) -> str:
    return "\nNothing was lost." if ok else f"\nFAILED. To repeat it and keep the logs: --seed {seed} --keep"


def _report(
    output: Callable[[str], None],
    last: dict[str, Any],
    replica: dict[str, Any],
    checks: Checks,
    seed: int,
    interval: int | None,
    ram_pages: int,
    failover: float,
) -> DemoResult:
    """Print and return the results."""
    # The status was read up to a row's time before the kill, so more epochs may have been acked since, but not fewer.
    epochs_fit = last["acked_epoch"] <= replica["committed_epoch"]
    ok = checks.ok and epochs_fit
    report_checks(output, checks)
    if not epochs_fit:
        output(
            f"epochs   epoch {last['acked_epoch']} was acknowledged, and the guest runs from epoch "
            f"{replica['committed_epoch']}"
        )
    output(conclusion(ok, seed))
    measured = {
        "interval_ns": interval,
        "memory_bytes": ram_pages * 4096,
        "acked_epoch": last["acked_epoch"],  # the last one that the primary reported as acknowledged
        "resumed_epoch": replica["committed_epoch"],
        "pause_p50_ns": last["pause_p50_ns"],
        "pause_p99_ns": last["pause_p99_ns"],
        "sent_bytes": last["sent_bytes"],
        "failover_ms": round(failover * 1000),  # from the kill to the guest running again
        "longest_wait_ms": checks.longest_wait_ms,  # of any client for a response, including the failover
    }
    return DemoResult(ok, seed, checks, measured)
