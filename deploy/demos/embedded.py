"""Operations on embedded guests and their hosts that only the demo and the tests need."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.hypervisor.base import DomainInfo
from checkpointd.hypervisor.embedded.domain_dir import read_domains
from checkpointd.util.errors import HypervisorError
from checkpointd.util.spawn import module_command

if TYPE_CHECKING:
    from checkpointd.hypervisor.embedded.boot import BootConfig

_PERSISTENT = (".disk", ".inputs")  # the files of a namespace that survive a power failure


def create(guest: BootConfig) -> tuple[subprocess.Popen[str], DomainInfo]:
    """Boot a guest in a new process, and return once it runs. The caller must reap the process. Raises HypervisorError
    with the process's error message if it exits early.
    """
    process = subprocess.Popen(
        module_command("checkpointd.hypervisor.embedded.boot", json.dumps(asdict(guest))),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    if not process.stdout.readline():
        cause = process.communicate()[1].strip()
        raise HypervisorError(
            cause.rpartition("\n")[2]
            or f"The guest exited with code {process.returncode}. It printed no cause. Run `checkpointd guest` in the "
            "foreground, and check the kernel log for an out-of-memory kill."
        )
    # Find the guest by pid, because the process may have chosen the domid.
    domains = read_domains(Path(guest.namespace))
    return process, next(info for info in domains if info.host.pid == process.pid)


def erase_volatile(run_dir: Path) -> None:
    """Delete what a power failure would: all in `run_dir` except the guests' disks and input logs. The host's processes
    must have been killed.
    """
    for path in sorted(run_dir.rglob("*"), reverse=True):  # the files of a directory come before it
        if path.is_dir():
            with suppress(OSError):  # it has persistent files, or is a mount point
                path.rmdir()
        elif path.suffix not in _PERSISTENT:
            path.unlink()


def input_logs(run_dirs: Iterable[Path], uuid: str) -> list[Path]:
    """Return the input logs of all domains that a guest has had below these run directories, oldest first."""
    found = (path for run_dir in run_dirs for path in run_dir.glob(f"embedded/*/{uuid}.*.inputs"))
    return sorted(found, key=lambda path: int(path.name.split(".")[1]))
