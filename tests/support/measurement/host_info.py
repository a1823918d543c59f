"""Describes the machine and the version of checkpointd that were measured."""

from __future__ import annotations

import hashlib
import os
import platform
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

import checkpointd
from checkpointd import native

# The product's sources that run on a host, and those that monitor it.
HOST_SOURCES = ["setup.py", "checkpointd", "primary", "secondary"]
HOST_SOURCES += [f"deploy/{name}" for name in ("debian", "guest", "hardware_test", "systemd", "xen")]
_MONITORING_SOURCES = ["deploy/grafana", "deploy/prometheus"]
_ROOT = Path(checkpointd.__file__).parents[1]
_CACHES = Path("/sys/devices/system/cpu/cpu0/cache")
_UNKNOWN_CACHE = 64 << 20  # bytes, assumed if sysfs has no cache sizes; few CPUs have a larger one
_COLD = 8  # write so many times a cache's size to replace all of its content: caches are not strictly LRU


@dataclass(frozen=True, slots=True)
class HostInfo:
    processor: str
    cores: int
    memory_gib: float
    last_level_cache: int  # bytes
    linux: str
    python: str
    kernel: str  # of the hot path: avx2, sse2 or scalar
    version: str  # of checkpointd
    commit: str  # "": not from a checkout

    @property
    def eviction(self) -> int:
        """How many bytes to write so that nothing else is left in any cache."""
        return _COLD * self.last_level_cache

    def __str__(self) -> str:
        return (
            f"{self.processor}, {self.cores} cores, {self.memory_gib:.0f} GiB, last-level cache "
            f"{self.last_level_cache >> 20} MiB; Linux {self.linux}, Python {self.python}; checkpointd {self.version}"
            + f" {self.commit}" * bool(self.commit)
            + f", {self.kernel} kernel"
        )


def host_info() -> HostInfo:
    cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text(encoding="utf-8"))
    return HostInfo(
        processor=cpu[1] if cpu else platform.machine(),
        cores=len(os.sched_getaffinity(0)),
        memory_gib=os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30,
        last_level_cache=_last_level_cache(),
        linux=platform.release(),
        python=platform.python_version(),
        kernel=native.simd_name(),
        version=checkpointd.__version__,
        commit=commit(),
    )


class StealTime:
    """Measures the share of CPU time that this machine's hypervisor has stolen since the object was created."""

    def __init__(self) -> None:
        self._before = self._times()

    @property
    def share(self) -> float:
        stolen, all_ = (now - then for now, then in zip(self._times(), self._before, strict=True))
        return stolen / all_ if all_ else 0.0

    @staticmethod
    def _times() -> tuple[int, int]:
        """Return the steal time and the total time, in ticks since boot: see /proc/stat in proc(5)."""
        with open("/proc/stat", encoding="ascii") as file:
            times = [int(word) for word in file.readline().split()[1:9]]
        return times[7], sum(times)


def _last_level_cache() -> int:
    sizes = [path.read_text(encoding="ascii").strip() for path in _CACHES.glob("index*/size")]
    return max((int(size[:-1]) << 10 for size in sizes if size.endswith("K")), default=_UNKNOWN_CACHE)


def commit() -> str:
    """Return the checkout's commit, marked if more than its documents have local changes; "" outside a checkout."""
    try:
        changed = _git("status", "--porcelain", "--", ".", ":!docs", ":!*.md")
        return _git("rev-parse", "--short=8", "HEAD") + ", with local changes" * bool(changed)
    except (OSError, subprocess.CalledProcessError):
        return ""


def sources_at(version: str) -> str:
    """Return a digest of the product's sources at a result of commit(), or that result if git cannot resolve it."""
    try:
        listing = _git("ls-tree", version, "--", *HOST_SOURCES, *_MONITORING_SOURCES)
    except (OSError, subprocess.CalledProcessError):
        return version
    return hashlib.sha256(listing.encode()).hexdigest()[:16]


def _git(*words: str) -> str:
    if not (_ROOT / ".git").exists():  # git would use a repository further up
        raise FileNotFoundError(_ROOT / ".git")
    return subprocess.run(["git", "-C", _ROOT, *words], check=True, capture_output=True, text=True).stdout.strip()
