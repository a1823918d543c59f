"""Implements the Backend of hypervisor/base.py for embedded guests. Late imports let commands start quickly."""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from checkpointd.daemon.waiting import Output
from checkpointd.hypervisor.base import BlockedOutput, Hypervisor, UnsafeOptions
from checkpointd.util.check_result import CheckResult
from checkpointd.util.errors import CheckpointdError


def is_available() -> bool:
    return True


def check_privilege() -> Iterator[CheckResult]:
    """Yield no results, because any user can run embedded guests."""
    yield from ()


def connect(run_dir: Path, namespace: str, allow: UnsafeOptions) -> Hypervisor:
    from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor

    return EmbeddedHypervisor(namespace, run_dir)


def blocked_outputs(run_dir: Path, served: Container[str]) -> Iterator[BlockedOutput]:
    from checkpointd.hypervisor.embedded import domain_dir, toolstack

    for namespace, info in domain_dir.read_all(run_dir):
        if info.uuid in served:
            continue
        with suppress(CheckpointdError):  # the guest has just stopped, or it hangs
            view = toolstack.query(info)
            if view.buffering and not (view.engine or view.paused):
                yield BlockedOutput(info.uuid, info.name, info.domid, domain_dir.options_for(namespace, info))


def recover(run_dir: Path, guest: str, output: Output, *, force: bool) -> None:
    output.line("Nothing to recover: the host process of an embedded guest resumes it automatically.")


def describe_volumes(paths: Mapping[str, Path]) -> dict[str, str]:
    """Return no settings, because the guest's UUID determines the path of its volume."""
    return {}
