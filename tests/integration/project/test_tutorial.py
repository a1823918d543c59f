"""The tutorial does what it says, word for word, in a network and a process table of its own."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT

TUTORIAL = ROOT / "docs/guide/tutorial.md"
LIMIT = 120.0  # s; for all of it, which takes some ten
BOX = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
AS_USER = ["--user", "--map-root-user"]
# SIOCSIFFLAGS, IFF_UP: `ip link set lo up` where there is no such program.
BEGIN = f"""
{sys.executable} -c 'import fcntl, socket, struct
fcntl.ioctl(socket.socket(), 0x8914, struct.pack("16sh22x", b"lo", 1))'
reach() {{ until $1 2>/dev/null | grep -q "$2"; do sleep 0.1; done; }}
"""
RUNS = 'reach "checkpointd guest list" "running, not protected"'
PROTECTED = 'reach "checkpointd status" "primary.*protected"'


def blocks() -> list[list[str]]:
    """The commands of the tutorial, a list for each box of it, except the one that sets PATH."""
    text = TUTORIAL.read_text(encoding="utf-8").partition("\n## Protect the guest\n")[2]
    return [block.strip().splitlines() for block in re.findall(r"^```\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)]


def terminal(command: str) -> str:
    """Run the command as in a terminal that nobody looks at."""
    return f"{command} >/dev/null 2>&1 &"


def test_a_guest_is_lost_protected_again_and_lost_again(tmp_path: Path) -> None:
    box = BOX + AS_USER * (os.geteuid() != 0)
    if subprocess.run([*box, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user may make no namespaces")
    (guest, secondary, primary), first, then, (again,), asked_again = blocks()
    asked = first + then
    script = [BEGIN, terminal(guest), terminal(secondary), RUNS, 'reach "checkpointd status" "secondary"']
    script += [terminal(primary), PROTECTED]
    for lines in (asked, asked_again):
        for line in lines:
            command, _, promised = line.partition("#")
            script.append(f"{command}; echo '|{promised.strip().replace(chr(39), '')}'" if promised else command)
            if "pkill" in command:
                script.append(RUNS)
        if lines is asked:
            script += [terminal(again), PROTECTED]
    own = {"CHECKPOINTD_STATE_DIR": str(tmp_path / "state"), "CHECKPOINTD_RUN_DIR": str(tmp_path / "run")}
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        [*box, "bash", "-c", "\n".join(script)],
        env={**os.environ, **own, "PATH": path},
        capture_output=True,
        text=True,
        timeout=LIMIT,
        check=False,
    )
    said = [line.split("|") for line in done.stdout.splitlines() if "|" in line]
    assert [promised.split(",")[0] for _, promised in said[:3]] == [answer for answer, _ in said[:3]], done
    assert [answer.split()[3:] for answer, _ in said[:3]] == [["ok", "1", "42"]] * 3
    assert "destroyed" in done.stdout
