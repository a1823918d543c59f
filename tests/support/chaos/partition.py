"""Partition scenarios for a primary host and a secondary host that can fence each other, without an operator.

`python -m tests.support.chaos.partition DIRECTORY SCENARIO --times N` runs one scenario N times in new namespaces, and
prints the results as JSON. The documented recovery restores protection between two runs.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tests.support import ROOT
from tests.support.chaos.operators.deployment import FENCE_TIMEOUT, Deployment
from tests.support.chaos.operators.machines import BOX
from tests.support.processes import until

if TYPE_CHECKING:
    from tests.support.chaos.operators.deployment import Guest, GuestProcess
    from tests.support.chaos.operators.machines import Machine

INSIDE = "--inside"
REPAIR = 60.0  # s until protection is restored
STEP = 0.05  # s between two polls
PEER_TIMEOUT = 1.0  # s; the secondary's heartbeat timeout
# s of a fencing window in which no command runs, or by which one may start late.
MARGIN = 2.0
SECONDARY_WINDOW, PRIMARY_WINDOW = PEER_TIMEOUT + FENCE_TIMEOUT + MARGIN, FENCE_TIMEOUT + MARGIN
ROUND = SECONDARY_WINDOW + PRIMARY_WINDOW


def log_line(text: str) -> None:
    sys.stderr.write(f"{time.monotonic():.2f} {text}\n")


class PartitionedPair(Deployment):
    """The random operators' deployment with one guest, whose primary can fence the secondary host."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.rng = random.Random(seed)
        super().__init__(directory, 1, seed, log_line)

    def engine_arguments(self, guest: Guest, process: GuestProcess) -> list[str]:
        fence = ("--on-peer-loss", "continue", "--peer-fence-command", str(self.switch.command))
        return [*super().engine_arguments(guest, process), *fence, "--fence-delay", f"{SECONDARY_WINDOW:g}s"]

    def secondary_arguments(self, machine: Machine) -> list[str]:
        arguments = super().secondary_arguments(machine)
        arguments[arguments.index("--peer-timeout") + 1] = f"{PEER_TIMEOUT * 1000:.0f}ms"
        return arguments

    def run(self, scenario: str) -> dict[str, Any]:
        """Run one scenario, and return its result."""
        missing = self.recover(REPAIR)
        assert not missing, missing
        (guest,) = self.guests
        clients, home = guest.clients, self.primary_host(guest)
        assert clients is not None
        secondary, engine = self.other(home), self.engine(guest)
        clients.longest_outage()
        asked = len(self.switch.asked)
        began = time.monotonic()
        if scenario == "plug":
            secondary.cut_power()
            self.died(secondary, "power cut")
        elif scenario == "freeze":
            secondary.signal_all(signal.SIGSTOP)
        else:
            if (
                scenario == "switch"
            ):  # the power switch is unreachable too, and recovers in either host's fencing window
                self.switch.fail(self.rng.uniform(0, 2 * ROUND))
            secondary.plug("link", up=False)
        self._wait(began, 3 * ROUND if scenario == "switch" else ROUND)
        left = [machine.name for machine in self.machines if machine.on]
        now = time.monotonic()
        until(lambda: clients.replied_since(now), "a reply from the guest without operator action")
        result = {
            "home": home.name,
            "left": left,
            "outage_s": round(clients.longest_outage(), 1),
            "same_engine": self.engine(guest) is engine,
            "asked": [(round(at - began, 1), whom) for at, whom in self.switch.asked[asked:]],
        }
        secondary.plug("link", up=True)
        return result

    def _wait(self, began: float, seconds: float) -> None:
        """Wait until `seconds` after `began`, without intervening."""
        while time.monotonic() < began + seconds:
            time.sleep(STEP)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.chaos.partition", description=__doc__)
    parser.add_argument("directory", type=Path, help="a new directory; its path must be short enough for Unix sockets")
    parser.add_argument("scenario", choices=("plug", "freeze", "link", "switch"))
    parser.add_argument("--times", type=int, default=1)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(INSIDE, action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if not options.inside:
        command = [*BOX, sys.executable, "-m", "tests.support.chaos.partition", INSIDE, *arguments]
        path = os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
        return subprocess.run(command, check=False, env={**os.environ, "PYTHONPATH": path}).returncode
    options.directory.mkdir(parents=True)
    with PartitionedPair(options.directory, options.seed) as hosts:
        results = [hosts.run(options.scenario) for _ in range(options.times)]
        violations = hosts.violations
    violations += [text for machine in hosts.machines for text in machine.tracebacks()]
    sys.stdout.write(json.dumps({"results": results, "violations": violations}) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
