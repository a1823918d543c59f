"""Tests a guest's volumes before this host accepts it as the standby. No daemon probes them at that time."""

from __future__ import annotations

import threading
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from checkpointd.cluster.local.probes import Probes
from checkpointd.devices.block.tracking.storage_probe import StorageProbe
from checkpointd.hypervisor.base import DomainInfo, Hypervisor
from checkpointd.util.errors import HypervisorError
from checkpointd.util.fitness import OK, Evidence
from checkpointd.util.problem import Problem

TIMEOUT: Final = 5.0  # s for one read of each volume; after that, a daemon's evidence would not be ok either
HUNG: Final = Problem(
    "storage-slow", "The guest's volumes do not respond.", "Check the kernel log (`dmesg`), and repair the storage."
)


class VolumeCheck:
    """Reads a guest's volumes with a timeout, to test that they work. Thread-safe. While a test hangs, later calls
    report that at once, and start no other.
    """

    def __init__(self, timeout_factor: float) -> None:
        self._timeout = TIMEOUT * timeout_factor
        # By UUID, so that the wait for one guest does not delay another.
        self._guests: dict[str, tuple[threading.Lock, Probes[str, Evidence]]] = {}

    def problem(self, hypervisor: Hypervisor, info: DomainInfo) -> Problem | None:
        """Return why the guest's I/O to its volumes here would fail or hang, or is not allowed."""
        lock, probes = self._guests.setdefault(info.uuid, (threading.Lock(), Probes(self._timeout, lambda: None)))
        with lock:
            probes.invalidate()  # the result of a test that has hung is out of date
            evidence = probes.run({info.uuid: partial(_test, hypervisor, info)})[info.uuid]
        return evidence.problem if evidence else HUNG


def _test(hypervisor: Hypervisor, info: DomainInfo) -> Evidence:
    try:
        volumes = hypervisor.volume_paths(info).values()
    except HypervisorError as error:
        return Evidence.of(Problem("guest-settings-denied", str(error)))
    for path in volumes:
        with suppress(OSError):  # the test cannot run, which is no evidence
            if not _is_missing(path) and (problem := StorageProbe(str(path), path).test()):
                return Evidence.of(problem)
    return OK


def _is_missing(path: Path) -> bool:
    """Return whether the volume has yet to be created. Unlike with Path.exists(), an I/O error does not count."""
    try:
        path.stat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False
