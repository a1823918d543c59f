"""Planted bugs in the merging of disk writes (csrc/write_records.c)."""

from __future__ import annotations

import ctypes
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from checkpointd.native import write_log
from checkpointd.native.library import ffi, lib
from tests.support import ROOT

# Substitutions in the source.
BUGS = {
    "the earlier write wins": ("a.order > b.order", "a.order < b.order"),
    "a trimmed write keeps its first bytes": ("data + skipped", "data"),
    "a split write loses its tail": ("i = first; i < next;", "i = first; i < next && i == first;"),
    "split zeros lose their tail": ("live[next - 1].end", "live[first].end"),
    "the disk is ignored": ("(uint64_t)write->disk << DISK_SHIFT | ", ""),
}


def plant(bug: str, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Compile the merge with one of BUGS, and make each WriteLog of this process use it."""
    csrc, library = ROOT / "checkpointd/native/csrc", directory / "merge.so"
    source, (sound, wrong) = (csrc / "write_records.c").read_text(), BUGS[bug]
    assert source.count(sound) == 1
    command = ["gcc", "-shared", "-fPIC", f"-I{csrc}", "-o", str(library), "-xc", "-"]
    subprocess.run(command, input=source.replace(sound, wrong), text=True, check=True)
    planted = ctypes.CDLL(str(library)).ck_write_records_merge

    def merge(runs: Any, count: int) -> None:
        planted(ctypes.c_void_p(int(ffi.cast("uintptr_t", runs))), count)

    functions = {name: getattr(lib, name) for name in dir(lib)} | {"ck_write_records_merge": merge}
    monkeypatch.setattr(write_log, "lib", SimpleNamespace(**functions))
