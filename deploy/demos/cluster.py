"""The cluster demo: a power failure, automatic re-protection, the host's return and a switchover, all under load."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from deploy.demos import embedded
from deploy.demos.cluster_rig import ClusterHost, ClusterRig
from deploy.demos.kv import KvLoad, UdpTransport
from deploy.demos.proof import ProofResult, prove_domain
from deploy.demos.rig import PATIENCE
from deploy.demos.scenario import CLIENTS, DISK, Checks, DemoResult, conclusion, interval_option

GUEST = "web"
SERVICE = 1.5  # s of undisturbed service between two steps
PAUSE = 0.01  # s between a client's requests, which would otherwise load an unprotected guest fully


def run(directory: Path, *, interval: int | None, memory: str, seed: int, output: Callable[[str], None]) -> DemoResult:
    """Run the demo in `directory`; `interval` in ns, `memory` as for `guest --memory`. Raises RigError."""

    def show(host: ClusterHost, *arguments: str, check: bool = True) -> None:
        output(f"\n{host.name}# checkpointd {' '.join(arguments)}")
        output((host.run(*arguments) if check else host.call(*arguments).stdout).rstrip())

    output("Starting three etcd members, and the hosts alpha, beta and gamma, each with its agent.")
    with ClusterRig(directory) as rig:
        alpha, observer = rig.hosts["alpha"], rig.hosts["gamma"]
        info = alpha.create_guest(GUEST, "--memory", memory, "--disk", DISK)
        output(f"Started the guest {GUEST} on alpha, with {memory} of memory, a disk and a key-value store.")
        show(alpha, "protect", GUEST, *interval_option(interval))
        transports = [UdpTransport(str(info.config["address"])) for _ in range(CLIENTS)]
        loads = [
            KvLoad(each, seed=seed + n, pause=PAUSE, timeout=PATIENCE, disk=True) for n, each in enumerate(transports)
        ]
        for load in loads:
            load.start()
        output(f"\n{CLIENTS} clients (--seed {seed}) write to udp://{info.config['address']}.")
        time.sleep(SERVICE)

        output("\n--- alpha loses power, and one etcd member with it. No fence is configured, and nothing is typed.")
        alpha.power_off()
        rig.etcd.kill(0)
        second = _wait_protected(observer, not_on="alpha")
        failover_wait = _longest_wait(loads)
        output(f"{GUEST} runs on {second}, and is protected again. Clients waited for at most {failover_wait} ms.")
        output("alpha is shown as unreachable until its heartbeat in etcd expires, and then as down.")
        show(observer, "status", check=False)

        output("\n--- alpha boots again, with a stale copy of the disk.")
        rig.etcd.restart(0)
        alpha.power_on()
        observer.wait_for(lambda status: status["health"] == "healthy", "a healthy cluster")
        _longest_wait(loads)
        show(observer, "switchover", GUEST, "--to", "alpha")
        third = _wait_protected(observer, not_on=second)
        switchover_wait = _longest_wait(loads)
        output(f"Clients waited for at most {switchover_wait} ms, including the usual wait for an epoch.")
        show(observer, "status")
        show(observer, "history", GUEST)

        reports = [load.stop() for load in loads]  # each client reads all its keys once more
        for transport in transports:
            transport.close()
        verdict = _prove(rig, rig.hosts[third], info.uuid)

    checks = Checks(reports, verdict, lost=[])
    ok, violations = checks.ok and third == "alpha", checks.violations
    output(
        f"\nmemory   all {verdict.pages} pages and the disk after {verdict.step} steps: "
        + ("identical to a replay of the hosts' input logs" if verdict.equal else verdict.difference)
    )
    output(
        f"clients  {checks.answered} requests answered, {checks.unanswered} unanswered: "
        + (f"{len(violations)} VIOLATIONS: {violations[0]}" if violations else "no acknowledged write was lost")
    )
    output(conclusion(ok, seed))
    measured = {
        "hosts": ["alpha", second, third],  # on which the guest ran, in order
        "failover_wait_ms": failover_wait,  # the longest wait of any client for a response
        "switchover_wait_ms": switchover_wait,  # the same, including the usual wait for an epoch
    }
    return DemoResult(ok, seed, checks, measured)


def _wait_protected(observer: ClusterHost, *, not_on: str) -> str:
    """Wait until the guest is protected on another host than `not_on`, and has served for a while. Return that host."""

    def moved(status: dict[str, Any]) -> bool:
        return any(guest["state"] == "protected" and guest["host"] != not_on for guest in status["guests"])

    (guest,) = observer.wait_for(moved, f"{GUEST} protected on another host than {not_on}")["guests"]
    time.sleep(SERVICE)
    return str(guest["host"])


def _longest_wait(loads: list[KvLoad]) -> int:
    """Return the longest wait of any client since the last call, in ms."""
    return round(1000 * max(load.take_longest_wait() for load in loads))


def _prove(rig: ClusterRig, owner: ClusterHost, uuid: str) -> ProofResult:
    """Compare the guest with a replay of the input that it has received on all its hosts."""
    owner.run("unprotect", GUEST)  # reading the guest's memory needs the engine's place
    logs = embedded.input_logs((host.run_dir for host in rig.hosts.values()), uuid)
    return prove_domain(owner.hypervisor, owner.hypervisor.find(uuid=uuid).domid, logs)
