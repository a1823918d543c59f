"""Partition scenarios for a primary host and a secondary host that fence each other with fence_ipmilan."""

from __future__ import annotations

import random
import signal
import time
from pathlib import Path
from typing import Any

from tests.support.chaos.cluster import log_line
from tests.support.chaos.operators.deployment import HOSTS, NAMESPACE, Deployment, Guest, GuestProcess
from tests.support.harness.processes import until
from tests.support.rigs.bmc import Bmc
from tests.support.rigs.machines import GATEWAY, Machine

REPAIR = 60.0  # s until protection is restored
BMC_OUTAGE = 5.0  # s at most for which the BMCs still fail once both hosts try to fence


class PartitionedPair(Deployment):
    """The random operators' deployment with one guest, whose primary can fence the secondary host.

    Each host has its own BMC, so that nothing but the delay prevents a double fence.
    """

    def __init__(self, directory: Path, seed: int, delay: float, peer_timeout: str) -> None:
        """`delay`: --fence-delay in seconds. `peer_timeout`: that option of both daemons; "": its default."""
        self.rng = random.Random(seed)
        self._delay = delay
        self._timeout = ["--peer-timeout", peer_timeout] if peer_timeout else []
        self._config = directory / "checkpointd.toml"
        super().__init__(directory, 1, seed, log_line)
        self._bmcs = {name: Bmc(directory / f"bmc-{name}", manual=True, address="0.0.0.0") for name in HOSTS}
        self._served = dict.fromkeys(HOSTS, 0)  # requests to power off
        tables = []
        for machine in self.machines:  # the other host reaches the BMC over its link to the clients
            device = self._bmcs[machine.name].device(machine.link, ip=GATEWAY)
            tables.append(
                f'[[fence]]\nhost = "{device.addresses[0]}"\nagent = "{device.agent}"\n'
                f'options = "{device.options[0]}"\n'
            )
        self._config.write_text("".join(tables))

    def engine_arguments(self, guest: Guest, process: GuestProcess) -> list[str]:
        fence = ("--config", str(self._config), "--on-peer-loss", "fence", "--fence-delay", f"{self._delay:g}s")
        return [*super().engine_arguments(guest, process), *fence, *self._timeout]

    def secondary_arguments(self, machine: Machine) -> list[str]:
        place = ("--listen", machine.link, "--namespace", NAMESPACE)
        return ["secondary", "--config", str(self._config), *place, *self._timeout]

    def run(self, scenario: str) -> dict[str, Any]:
        """Run one scenario, and return its result."""
        for name, bmc in self._bmcs.items():
            self._served[name] = bmc.off_requests
            bmc.set_power(on=True)
        missing = self.recover(REPAIR)
        assert not missing, missing
        (guest,) = self.guests
        clients, home = guest.clients, self.primary_host(guest)
        assert clients is not None
        secondary, engine = self.other(home), self.engine(guest)
        clients.longest_outage()
        if scenario == "plug":
            self._power_off(secondary)
        elif scenario == "freeze":
            secondary.signal_all(signal.SIGSTOP)
        elif scenario == "link":
            secondary.plug("link", up=False)
        else:
            for bmc in self._bmcs.values():
                bmc.set_failing(failing=True)
            secondary.plug("link", up=False)
            time.sleep(self._delay + self.rng.uniform(1, BMC_OUTAGE))
            for bmc in self._bmcs.values():
                bmc.set_failing(failing=False)
        until(lambda: len(self._serve_bmcs()) < len(HOSTS), "a fence")
        now = time.monotonic()
        until(lambda: not self._serve_bmcs() or clients.replied_since(now), "a reply without operator action")
        result = {
            "home": home.name,
            "left": self._serve_bmcs(),
            "outage_s": round(clients.longest_outage(), 1),
            "same_engine": self.engine(guest) is engine,
        }
        secondary.plug("link", up=True)
        return result

    def _serve_bmcs(self) -> list[str]:
        """Cut the power of each host whose BMC has received a request. Return the names of the hosts that are on."""
        for machine in self.machines:
            if machine.on and self._bmcs[machine.name].off_requests > self._served[machine.name]:
                self._power_off(machine)
        return [machine.name for machine in self.machines if machine.on]

    def _power_off(self, machine: Machine) -> None:
        machine.power_off()
        self.died(machine, "power cut")
        self._bmcs[machine.name].set_power(on=False)

    def close(self) -> None:
        super().close()
        for bmc in self._bmcs.values():
            bmc.close()
        self.violations += [text for machine in self.machines for text in machine.tracebacks()]
