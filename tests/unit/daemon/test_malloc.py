"""The process retains the memory of freed frames."""

from __future__ import annotations

import subprocess
import sys

import pytest

ROUNDS, FRAMES, FRAME = 20, 16, 1 << 20
PAGES = FRAMES * FRAME // 4096
# Counts the page faults of repeatedly allocated frames, after the first round.
PROGRAM = f"""
import resource, sys
from checkpointd.daemon import malloc

def frames():
    held = [bytearray(b"x") * {FRAME} for _ in range({FRAMES})]

def faults():
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt

kept = malloc.retain_freed_memory() if sys.argv[1] == "keep" else None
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


def test_reallocated_frames_fault_only_once() -> None:
    kept, count = faults("keep")
    if kept == "False":
        pytest.skip("the C library has no mallopt(3)")
    assert count < PAGES
    # Without the tuning, every page faults in every round.
    assert faults("leave")[1] > ROUNDS * PAGES // 2
