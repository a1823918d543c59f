"""Selects the hypervisor backend of this host. The backend NAME is the module NAME/backend.py."""

from __future__ import annotations

import importlib
from collections.abc import Container
from pathlib import Path
from typing import Final

from checkpointd.hypervisor.base import Backend, BlockedOutput, Hypervisor, UnsafeOptions

BACKENDS: Final = ("xen", "embedded")  # in order of preference


def choose_backend(wanted: str) -> Backend:
    """Return the backend named `wanted`. "auto" selects Xen in dom0, and embedded elsewhere."""
    if wanted == "auto":
        return next(backend for backend in map(choose_backend, BACKENDS) if backend.is_available())
    return importlib.import_module(f"checkpointd.hypervisor.{wanted}.backend")


def choose_hypervisor(wanted: str, run_dir: Path, namespace: str, allow: UnsafeOptions | None = None) -> Hypervisor:
    """Connect to the hypervisor named `wanted`, or with "auto" to the detected one. `namespace` applies only to
    embedded guests. `allow`: the risks that the operator has accepted; None: no risks. Raises HypervisorError.
    """
    allow = allow or UnsafeOptions(disk=False, output=False, untested=False)
    return choose_backend(wanted).connect(run_dir, namespace, allow)


def blocked_outputs(run_dir: Path, served: Container[str] = ()) -> list[BlockedOutput]:
    """Return the guests whose engine has exited and left their output blocked, for each backend that has used
    `run_dir`. Guests whose UUID is in `served` are skipped.
    """
    used = (choose_backend(name) for name in BACKENDS if (run_dir / name).is_dir())
    return [guest for backend in used for guest in backend.blocked_outputs(run_dir, served)]
