"""Every command keeps its memory and its files private, whatever it inherits."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from checkpointd.daemon.crash_report import EventTrace
from checkpointd.util.hardening import can_swap

PERMISSIVE = 'umask 0; ulimit -Sc "$(ulimit -Hc)"; echo 0x33 >/proc/self/coredump_filter; exec "$@"'

COMMAND = """
import atexit, os, runpy, sys
atexit.register(os.system, "echo; umask; ulimit -c; cat /proc/self/coredump_filter")
runpy.run_module(sys.argv.pop(1), run_name="__main__")
"""

SWAPPING = """
import ctypes, os, resource
from checkpointd.hypervisor.local_memory import LocalMemory
from checkpointd.native.checksums import PageChecksums
from checkpointd.util import hardening

hardening.can_swap = lambda: True
hardening.harden_process()
memory = LocalMemory("guest", 1 << 18)
ctypes.memset(memory.address, 1, 8192)
print("lo" in open("/proc/self/smaps").read().split("checkpointd-guest")[1].split("VmFlags:")[1].split("\\n")[0])
memory.free(0, 1)
assert ctypes.string_at(memory.address + 4095, 2) == b"\\0\\1"
assert os.fstat(memory.fd).st_blocks < 1 << 16, "unused pages were allocated"
memory.close()
PageChecksums(1024).close()

resource.setrlimit(resource.RLIMIT_MEMLOCK, (0, 0))
print(ctypes.CDLL(None).mlock(None, 0) == 0)
"""


def output_of(*arguments: str) -> list[str]:
    command = ["sh", "-c", PERMISSIVE, "sh", sys.executable, "-c", *arguments]
    return subprocess.check_output(command, text=True).splitlines()


@pytest.mark.parametrize("module", ["checkpointd.cli.main", "checkpointd.cli.forwarded"])
def test_command_and_its_children_have_no_core_dump_and_a_private_umask(module: str) -> None:
    assert output_of(COMMAND, module, "--version")[-3:] == ["0077", "0", "00000000"]


def test_memory_on_a_host_with_swap_is_locked_and_can_be_freed() -> None:
    locked, privileged = output_of(SWAPPING)
    assert locked == privileged


@pytest.mark.parametrize(
    ("swap", "limit", "expected"),
    [("", "max\n", False), ("", None, False), ("a\n", "0\n", False), ("a\n", "max\n", True), ("a\n", None, True)],
)
def test_can_swap_unless_the_group_is_excluded(tmp_path: Path, swap: str, limit: str | None, expected: bool) -> None:
    files = {"proc/swaps": f"Filename\n{swap}", "proc/self/cgroup": "0::/a\n", "sys/fs/cgroup/a/memory.swap.max": limit}
    for name, content in files.items():
        if content:
            (tmp_path / name).parent.mkdir(parents=True)
            (tmp_path / name).write_text(content)
    assert can_swap(tmp_path) is expected


@pytest.mark.parametrize("data", [b"secret", b"'secret", b"'\"secret", bytearray(b"secret" * 1000)], ids=range(4))
def test_crash_report_omits_byte_strings(data: bytes) -> None:
    trace = EventTrace()
    trace.record(("b", data), [{"key": data}], "state")
    (line,) = trace.lines()
    assert "('b', " in line
    assert "secret" not in line
