"""Runs the tutorial's commands verbatim in separate network and PID namespaces, and checks their output."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.harness import clock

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
FAILED_OVER = f'{RUNS}; reach "checkpointd status" "^web: Failed over"'
# The parts of the output that depend on the machine and on timing.
VARIABLE = re.compile(r"\bvm\b|\d+(?:ms|us|s)\b|(?<=epoch 1000)\d{3}|(?<=epoch )\d{1,3}\b|\d+-\d+-\d+|[\d:]+Z")


def script_and_output() -> tuple[list[str], list[str]]:
    """Return the tutorial's commands, except those that set up the terminal, and each output that it shows."""
    text = TUTORIAL.read_text(encoding="utf-8").partition("\n## Protect the guest\n")[2]
    script, outputs = [PRELUDE], []
    for language, block in re.findall(r"^```(\w*)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL):
        if language == "text":
            outputs.append(block)
            continue
        for line in block.splitlines():
            if line.startswith("checkpointd primary"):  # the reader has waited for the guest
                script.append(RUNS)
            script.append(FAILED_OVER if line == "sleep 2" else line)  # a busy machine needs longer
            outputs += re.findall(r"# (.*)", line)
    return script, outputs


def pattern(output: str) -> str:
    """Return a regular expression for a documented output, in which each run of white space is one space."""
    return r"\S+".join(re.escape(part) for part in VARIABLE.split(" ".join(output.split())))


@pytest.mark.slow
def test_tutorial_with_two_failovers_prints_documented_output(tmp_path: Path) -> None:
    unshare = UNSHARE + AS_USER * (os.geteuid() != 0)
    if subprocess.run([*unshare, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user cannot create namespaces")
    script, outputs = script_and_output()
    script.append("wait $secondary")
    own = {"CHECKPOINTD_STATE_DIR": str(tmp_path / "state"), "CHECKPOINTD_RUN_DIR": str(tmp_path / "run")}
    own |= clock.environment(tmp_path) | {"CHECKPOINTD_PEER_TIMEOUT": clock.IN_REAL_TIME}
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        [*unshare, "bash", "-c", "\n".join(script)],
        env={**os.environ, **own, "PATH": path},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=LIMIT,
        check=False,
    )
    assert outputs
    rest = " ".join(done.stdout.split())
    for output in [*outputs, "destroyed"]:
        found = re.search(pattern(output), rest)
        assert found, (output, done)
        rest = rest[found.end() :]
    assert done.returncode == 0, done
