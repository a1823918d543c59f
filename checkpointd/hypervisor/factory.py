"""Selects the hypervisor backend of this host."""

from __future__ import annotations

from pathlib import Path

from checkpointd.hypervisor.base import Hypervisor, UnsafeOptions
from checkpointd.hypervisor.xen.core import versions


def choose_hypervisor(wanted: str, run_dir: Path, namespace: str, allow: UnsafeOptions | None = None) -> Hypervisor:
    """Return the backend named `wanted`. "auto" selects Xen in dom0, and embedded elsewhere. `allow`: the risks that
    the operator has accepted for Xen guests; None: no risks.
    """
    if wanted == "auto":
        wanted = "xen" if versions.is_dom0() else "embedded"
    if wanted == "xen":
        from checkpointd.hypervisor.xen.hypervisor import XenHypervisor

        return XenHypervisor(run_dir, allow or UnsafeOptions(disk=False, output=False, untested=False))
    from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor

    return EmbeddedHypervisor(namespace, run_dir)
