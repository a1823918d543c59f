"""Runs the tutorial's commands verbatim in separate network and PID namespaces, and checks their output."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT, clock

TUTORIAL = ROOT / "docs/guide/tutorial.md"
LIMIT = 600.0  # s; the tutorial takes about 30 s, most of it for two heartbeat timeouts
UNSHARE = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
AS_USER = ["--user", "--map-root-user"]
# SIOCSIFFLAGS, IFF_UP: `ip link set lo up` without iproute2.
PRELUDE = f"""
{sys.executable} -c 'import fcntl, socket, struct
fcntl.ioctl(socket.socket(), 0x8914, struct.pack("16sh22x", b"lo", 1))'
reach() {{ until $1 2>/dev/null | grep -q "$2"; do sleep 0.1; done; }}
"""
RUNS = 'reach "checkpointd guest list" "running, not protected"'
PROTECTED = 'reach "checkpointd status" "^Guests: 1 protected$"'


def blocks() -> list[list[str]]:
    """Return the commands of each code block of the tutorial, except the block that sets PATH."""
    text = TUTORIAL.read_text(encoding="utf-8").partition("\n## Protect the guest\n")[2]
    return [block.strip().splitlines() for block in re.findall(r"^```\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)]


def terminal(command: str) -> str:
    """Run the command in the background, as if in another terminal."""
    return f"{command} >/dev/null 2>&1 &"


@pytest.mark.slow
def test_tutorial_with_two_failovers_prints_documented_output(tmp_path: Path) -> None:
    unshare = UNSHARE + AS_USER * (os.geteuid() != 0)
    if subprocess.run([*unshare, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user cannot create namespaces")
    (guest, secondary, primary), first, then, (again,), final_commands = blocks()
    assert then[1] == final_commands[1] == "sleep 2"  # a pasted request would be sent before the failover
    commands = first + then
    script = [PRELUDE, terminal(guest), terminal(secondary), RUNS, 'reach "checkpointd status" "secondary is running"']
    script += [terminal(primary), PROTECTED]
    for lines in (commands, final_commands):
        for line in lines:
            if line == "sleep 2":  # a busy machine needs longer
                script.append(RUNS)
                continue
            command, _, expected = line.partition("#")
            script.append(f"{command}; echo '|{expected.strip().replace(chr(39), '')}'" if expected else command)
        if lines is commands:
            script += [terminal(again), PROTECTED]
    own = {"CHECKPOINTD_STATE_DIR": str(tmp_path / "state"), "CHECKPOINTD_RUN_DIR": str(tmp_path / "run")}
    own |= clock.environment(tmp_path) | {"CHECKPOINTD_PEER_TIMEOUT": clock.IN_REAL_TIME}
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        [*unshare, "bash", "-c", "\n".join(script)],
        env={**os.environ, **own, "PATH": path},
        capture_output=True,
        text=True,
        timeout=LIMIT,
        check=False,
    )
    results = [line.split("|") for line in done.stdout.splitlines() if "|" in line]
    assert [expected.split(",")[0] for _, expected in results[:3]] == [answer for answer, _ in results[:3]], done
    assert [answer.split()[3:] for answer, _ in results[:3]] == [["ok", "1", "42"]] * 3
    assert "destroyed" in done.stdout
