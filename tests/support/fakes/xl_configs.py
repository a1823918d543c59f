"""Domain configurations as Debian's xl 4.17 prints them (`xl -N create`), for tests to vary."""

from __future__ import annotations

import json
from typing import Any

from tests.support import DATA

DIRECTORY = DATA / "xl_configs"


def xl_config(name: str, changes: dict[str, Any] | None = None) -> str:
    """Return the JSON of `hvm`, `pvh` or `privileged`. The keys of `changes` are paths, such as "nics/0/bridge"."""
    config = json.loads((DIRECTORY / f"{name}.json").read_text(encoding="utf-8"))
    for path, value in (changes or {}).items():
        *parents, field = path.split("/")
        place = config
        for parent in parents:
            place = place[int(parent) if parent.isdecimal() else parent]
        place[field] = value
    return json.dumps(config)


def disk(vdev: str, **changes: object) -> dict[str, object]:
    """Return a replicated disk."""
    return {"vdev": vdev, "pdev_path": f"/dev/vg/{vdev}", "script": "block-checkpointd", "readwrite": 1, **changes}


def virtio_config(changes: dict[str, Any] | None = None) -> str:
    """Return the JSON of the guest that docs/guide/guest-types.md recommends. `changes`: see xl_config()."""
    recommended = {
        "b_info/device_model": "/etc/xen/scripts/qemu-checkpointd",
        "b_info/type.hvm": {"xen_platform_pci": "False", "vga": {"kind": "none"}, "serial": "pty"},
        "nics": [{"devid": 0, "model": "virtio-net"}],
        "disks": [disk("xvda")],
    }
    return xl_config("hvm", recommended | (changes or {}))
