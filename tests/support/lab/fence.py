"""The lab's fence device. QEMU starts it for each connection from tools/lab-fence, on its standard input and output."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support.lab.detached import Record
from tests.support.lab.paths import HOSTS, LINK_NET

ENDPOINT = "10.0.2.100:623"  # in QEMU's user network
# The daemons pass their peer's address.
_NAMES = {word: name for name, number in HOSTS.items() for word in (name, f"{LINK_NET}.{number}")}


def handle(run_dir: Path, request: str) -> str:
    """Kill the QEMU of the host that `request` names. Return the reply once it has exited."""
    word, _, host = request.strip().partition(" ")
    if word != "pull-plug" or host not in _NAMES:
        return "usage: pull-plug HOST\n"
    if record := Record.read(run_dir, _NAMES[host]):
        record.process.kill()
    return f"off {host}\n"


if __name__ == "__main__":
    sys.stdout.write(handle(Path(sys.argv[1]), sys.stdin.readline()))
