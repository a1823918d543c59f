"""Memory of frames that come and go stays with the process."""

from __future__ import annotations

import subprocess
import sys

import pytest

ROUNDS, FRAMES, FRAME = 20, 16, 1 << 20
PAGES = FRAMES * FRAME // 4096
# Page faults of frames that come and go, in the rounds after the first.
PROGRAM = f"""
import resource, sys
from checkpointd.daemon import malloc

def frames():
    held = [bytearray(b"x") * {FRAME} for _ in range({FRAMES})]

def faults():
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt

kept = malloc.keep() if sys.argv[1] == "keep" else None
frames()
before = faults()
for _ in range({ROUNDS}):
    frames()
print(kept, faults() - before)
"""


def faults(word: str) -> tuple[str, int]:
    done = subprocess.run([sys.executable, "-c", PROGRAM, word], capture_output=True, text=True, check=True, timeout=60)
    kept, count = done.stdout.split()
    return kept, int(count)


def test_frames_that_come_and_go_cost_their_pages_once() -> None:
    kept, count = faults("keep")
    if kept == "False":
        pytest.skip("the C library has no mallopt(3)")
    assert count < PAGES
    # And it is needed: else each page of each round is a fault.
    assert faults("leave")[1] > ROUNDS * PAGES // 2
