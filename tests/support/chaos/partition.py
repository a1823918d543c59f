"""Two hosts that may have each other switched off: a guest's and its standby's. Nobody helps the guest.

`python -m tests.support.chaos.partition DIRECTORY STORY --times N` plays one story N times, in namespaces of its own,
and prints what came of each time as a JSON list. Between two times everything is repaired, as the manual says.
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
from tests.support.chaos.operators.deployment import FENCE_TIMEOUT, Estate
from tests.support.chaos.operators.machines import BOX
from tests.support.processes import until

if TYPE_CHECKING:
    from tests.support.chaos.operators.deployment import Guest, Life
    from tests.support.chaos.operators.machines import Machine

INSIDE = "--inside"
REPAIR = 60.0  # s until all is protected again
STEP = 0.05  # s between two looks
SILENCE = 1.0  # s until a standby takes the primary for lost
# s of a turn in which no command runs, or may begin late (checkpointd/ha/fencing/windows.py).
REST = 2.0
STANDBYS_TURN, PRIMARYS_TURN = SILENCE + FENCE_TIMEOUT + REST, FENCE_TIMEOUT + REST
ROUND = STANDBYS_TURN + PRIMARYS_TURN


def tell(text: str) -> None:
    sys.stderr.write(f"{time.monotonic():.2f} {text}\n")


class Standoff(Estate):
    """The estate of the random operators with one guest, whose primary has a fence command for its standby."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.chance = random.Random(seed)
        super().__init__(directory, 1, seed, tell)

    def engine_arguments(self, guest: Guest, life: Life) -> list[str]:
        fence = ("--on-peer-loss", "continue", "--peer-fence-command", str(self.switch.command))
        return [*super().engine_arguments(guest, life), *fence]

    def standby_arguments(self, machine: Machine) -> list[str]:
        arguments = super().standby_arguments(machine)
        arguments[arguments.index("--peer-timeout") + 1] = f"{SILENCE * 1000:.0f}ms"
        return arguments

    def play(self, story: str) -> dict[str, Any]:
        """Play one story. Return what came of it."""
        missing = self.rest(REPAIR)
        assert not missing, missing
        (guest,) = self.guests
        users, home = guest.users, self.runner(guest)
        assert users is not None
        standby, engine = self.other(home), self.engine(guest)
        users.longest_silence()
        asked = len(self.switch.asked)
        began = time.monotonic()
        if story == "plug":
            standby.cut_power()
            self.died(standby, "its plug was pulled")
        elif story == "freeze":
            standby.signal_all(signal.SIGSTOP)
        else:
            if story == "switch":  # the power switch cannot be reached either, for a time that ends in anybody's turn
                self.switch.fail(self.chance.uniform(0, 2 * ROUND))
            standby.plug("link", up=False)
        self._wait(began, 3 * ROUND if story == "switch" else ROUND)
        left = [machine.name for machine in self.machines if machine.on]
        now = time.monotonic()
        until(lambda: users.answered_since(now), "an answer to the guest's users, without a person")
        result = {
            "home": home.name,
            "left": left,
            "silence_s": round(users.longest_silence(), 1),
            "same_engine": self.engine(guest) is engine,
            "asked": [(round(at - began, 1), whom) for at, whom in self.switch.asked[asked:]],
        }
        standby.plug("link", up=True)
        return result

    def _wait(self, began: float, seconds: float) -> None:
        """Let the hosts alone for so long, whatever they do."""
        while time.monotonic() < began + seconds:
            time.sleep(STEP)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.chaos.partition", description=__doc__)
    parser.add_argument("directory", type=Path, help="new, with a short path: sockets are made there")
    parser.add_argument("story", choices=("plug", "freeze", "link", "switch"))
    parser.add_argument("--times", type=int, default=1)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(INSIDE, action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if not options.inside:
        command = [*BOX, sys.executable, "-m", "tests.support.chaos.partition", INSIDE, *arguments]
        path = os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
        return subprocess.run(command, check=False, env={**os.environ, "PYTHONPATH": path}).returncode
    options.directory.mkdir(parents=True)
    with Standoff(options.directory, options.seed) as hosts:
        results = [hosts.play(options.story) for _ in range(options.times)]
        violations = hosts.violations
    violations += [text for machine in hosts.machines for text in machine.tracebacks()]
    sys.stdout.write(json.dumps({"results": results, "violations": violations}) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
