"""The COLO demo: both modes side by side, a divergence, and a failover that promotes the running secondary VM."""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Final

from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.util.spawn import module_command
from deploy.demos import scenario
from deploy.demos.kv import KvClient, KvLoad, UdpTransport
from deploy.demos.rig import PATIENCE, Rig
from deploy.demos.scenario import CLIENTS, DISK, DOMID, DemoError, DemoResult

ROWS: Final = 4  # of the comparison
ROW_EVERY: Final = 1.0  # s
SERVICE: Final = 1.5  # s of undisturbed service before and after the failover
PAUSE: Final = 0.005  # s between a client's requests; many clients would otherwise use all CPUs
POLL: Final = 0.05  # s; longer than a frozen primary's last checkpoint takes to be acknowledged


class _Guest:
    """A guest, and its primary in one mode. The guest is named after the mode."""

    def __init__(self, rig: Rig, stack: ExitStack, domid: int, mode: str, memory: str, interval: int | None) -> None:
        self._rig, self._stack, self.mode = rig, stack, mode
        self.host = rig.guest_is_up(rig.guest(domid, "--name", mode, "--memory", memory, "--disk", DISK))
        self.info = EmbeddedHypervisor("primary", rig.run_dir).find(domid=domid)
        self.primary = rig.primary(domid, "--mode", mode, *scenario.interval_option(interval))

    def transport(self) -> UdpTransport:
        return self._stack.enter_context(closing(UdpTransport(str(self.info.config["address"]))))

    def load(self, **options: Any) -> KvLoad:
        """Return a client that is not yet started. `options` are those of KvLoad."""
        load = KvLoad(self.transport(), **options)
        self._stack.callback(load.cancel)
        return load

    def status(self) -> dict[str, Any]:
        """Return the guest's status on its primary."""
        return self._own(list(self._rig.statuses("primary")))

    def replica(self) -> dict[str, Any]:
        """Return the guest's status on the secondary."""
        return self._own(self._rig.status("secondary").get("domains", []))

    def _own(self, statuses: list[dict[str, Any]]) -> dict[str, Any]:
        for status in statuses:
            if status["uuid"] == self.info.uuid:
                return status
        raise self._failed("A daemon does not respond")

    def wait_for(self, condition: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + PATIENCE
        while not condition():
            if time.monotonic() > deadline:
                raise self._failed(f"Timed out waiting for {what}")
            time.sleep(POLL)

    def _failed(self, how: str) -> DemoError:
        time.sleep(scenario.CTRL_C)
        return DemoError(
            f"{how}. The demo was aborted. Fix the cause in the logs below, then retry.\n{self._rig.logs()}"
        )


def run(directory: Path, *, interval: int | None, memory: str, seed: int, output: Callable[[str], None]) -> DemoResult:
    """Run the demo in `directory`; `interval` in ns, `memory` as for `guest --memory`. Raises RigError, DemoError."""
    with Rig(directory) as rig, ExitStack() as stack:
        output(
            f"Starting a secondary and two guests, each with {memory} of memory, a disk and a key-value store.\n"
            "One is protected with --mode remus, the other with --mode colo."
        )
        secondary = rig.secondary().ready()
        remus = _Guest(rig, stack, DOMID + 1, "remus", memory, interval)
        colo = _Guest(rig, stack, DOMID, "colo", memory, interval)
        for guest in (remus, colo):
            guest.primary.state("protected")
        colo.wait_for(lambda: colo.status()["colo"]["mode"] == "colo", "the secondary VM")

        output("\n--- Each guest has one client, which waits for each response before its next request.")
        rates, checkpoints = _compare((remus, colo), seed, output)
        remus.primary.stop()  # a secondary fences no host from which another guest's heartbeats arrive

        output("\n--- A divergence: a client requests a random number, and each VM draws a different one.")
        divergences = _diverge(colo, output)
        loads = [colo.load(seed=seed + n, pause=PAUSE, disk=True) for n in range(CLIENTS)]
        for load in loads:
            load.start()
        output(f"\n--- {CLIENTS} clients (--seed {seed}) write to the guest in COLO mode.")
        time.sleep(SERVICE)
        output(f"\n$ checkpointd status colo\n{_status(rig, 'colo')}")

        before = _kill_host(colo)
        checkpoint_age_ms = round(before["epoch_age_ns"] / 1e6)
        killed = time.monotonic()
        output(
            "\n--- Killed the guest's host and its primary with SIGKILL.\n"
            f"The last checkpoint is {checkpoint_age_ms} ms old. Only the secondary VM has the writes since then."
        )
        secondary.state("active")
        failover_ms, replica = round(1000 * (time.monotonic() - killed)), colo.replica()
        copy = "the running secondary VM" if replica["promoted_copy"] == "secondary-vm" else "the last checkpoint"
        output(
            f"The heartbeat timed out. The secondary fenced the host and promoted {copy}\n"
            f"(term {replica['term']}), {failover_ms} ms after the kill. The guest now runs unprotected."
        )
        time.sleep(SERVICE)
        checks = scenario.verify(rig, colo.info, memory, loads)

    scenario.report_checks(output, checks)
    output(scenario.conclusion(checks.ok, seed))
    measured = {
        "requests_per_s": rates,  # of one client that waits for each response, by mode
        "checkpoints": checkpoints,  # during that measurement, by mode
        "divergences": divergences,  # by cause
        "promoted_copy": replica["promoted_copy"],
        "checkpoint_in_transit": replica["committed_epoch"] > before["committed_epoch"],  # at the kill
        "checkpoint_age_ms": checkpoint_age_ms,  # at the kill
        "failover_ms": failover_ms,  # from the kill to the guest running again
    }
    return DemoResult(checks.ok, seed, checks, measured)


def _compare(
    guests: tuple[_Guest, ...], seed: int, output: Callable[[str], None]
) -> tuple[dict[str, float], dict[str, int]]:
    """Print a row of statistics each second. Return the requests per second and the checkpoints, by mode."""
    loads = [guest.load(seed=seed, keys=2) for guest in guests]

    def sample() -> tuple[float, list[tuple[int, int]]]:
        epochs = [guest.status()["epoch"] for guest in guests]
        return time.monotonic(), [(load.answered, epoch) for load, epoch in zip(loads, epochs, strict=True)]

    output("\n" + " " * 5 + "".join(f"   {f' --mode {guest.mode} ':-^35}" for guest in guests))
    output(f"{'time':>5}" + f"   {'requests/s':>10} {'latency':>11} {'checkpoints':>12}" * len(guests))
    for load in loads:
        load.start()
    began, first = then, before = sample()
    for _ in range(ROWS):
        time.sleep(ROW_EVERY)
        now, after = sample()
        cells = []
        for (answered, epoch), (answered_before, epoch_before) in zip(after, before, strict=True):
            rate = (answered - answered_before) / (now - then)
            latency = f"{1000 / rate:.1f} ms" if rate else "-"
            cells.append(f"   {rate:10.0f} {latency:>11} {epoch - epoch_before:12}")
        output(f"{now - began:4.0f}s{''.join(cells)}")
        then, before = now, after
    for load in loads:
        load.stop()
    totals = [(guest.mode, new, old) for guest, new, old in zip(guests, before, first, strict=True)]
    output(
        "\nUnder Remus each response waits for the next checkpoint. In COLO mode it leaves as soon as\n"
        "the secondary VM has produced the same response."
    )
    if any((guest.status()["colo"] or {}).get("fallbacks") for guest in guests):
        output("Here COLO has fallen back to Remus, so the results are similar. Repeat the demo on an idle machine.")
    return (
        {mode: round((new[0] - old[0]) / (then - began), 1) for mode, new, old in totals},
        {mode: new[1] - old[1] for mode, new, old in totals},
    )


def _diverge(guest: _Guest, output: Callable[[str], None]) -> dict[str, int]:
    """Cause a divergence, and wait for the rollback. Return the divergences by cause."""
    client = KvClient(guest.transport(), "diverging", retry=PATIENCE, timeout=PATIENCE)
    waited, base = 0.0, 0

    def diverged() -> bool:
        """On a busy machine, another checkpoint may release the response before it is compared."""
        nonlocal waited, base
        base, began = guest.status()["acked_epoch"], time.monotonic()
        client.random()
        waited = time.monotonic() - began
        time.sleep(POLL)
        return "payload" in guest.status()["colo"]["divergences"]

    vm: dict[str, Any] = {}

    def rolled_back() -> bool:
        vm.update(guest.replica()["secondary_vm"] or {})
        return vm.get("state") == "comparing" and vm["base"] > base

    guest.wait_for(diverged, "a divergence")
    guest.wait_for(rolled_back, "the rollback")
    output(
        f"The responses differed, so the primary took a checkpoint. The client waited {waited * 1000:.1f} ms.\n"
        f"The secondary rolled its VM back to that checkpoint (epoch {vm['base']}) in {vm['rollback_ns'] / 1e6:.1f} ms."
    )
    return dict(guest.status()["colo"]["divergences"])


def _kill_host(guest: _Guest) -> dict[str, Any]:
    """Kill the guest's host and its primary while the secondary VM is the copy to promote. Return the replica's status
    at that time. Rarely, a checkpoint is still in transit, and is then promoted instead.
    """
    replica: dict[str, Any] = {}

    def frozen_after_output_ack() -> bool:
        if guest.replica()["copy_to_promote"] != "secondary-vm":  # a freeze delays output, which causes a checkpoint
            return False
        guest.primary.process.send_signal(signal.SIGSTOP)  # otherwise a checkpoint could follow the check
        time.sleep(POLL)
        replica.update(guest.replica())
        if replica["copy_to_promote"] != "secondary-vm":
            guest.primary.process.send_signal(signal.SIGCONT)
            return False
        return True

    guest.wait_for(frozen_after_output_ack, "the first output ack")
    guest.host.kill()
    guest.primary.kill()
    return replica


def _status(rig: Rig, name: str) -> str:
    command = module_command("checkpointd.cli.main", "status", name)
    return subprocess.run(command, env=rig.environment, capture_output=True, text=True, check=False).stdout.rstrip()
