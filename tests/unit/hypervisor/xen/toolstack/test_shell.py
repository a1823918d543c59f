"""Which guests can have a secondary VM, and the configuration of its shell."""

from __future__ import annotations

import json
from typing import Any

import pytest

from checkpointd.hypervisor.xen.toolstack.shell import colo_problem, shell_config
from tests.support.fakes.xl_configs import xl_config

READ_ONLY = {"disks/0/script": None, "disks/0/readwrite": 0}


@pytest.mark.parametrize(
    ("kind", "changes", "code"),
    [
        ("pvh", {}, None),
        ("pvh", READ_ONLY, None),
        ("hvm", {}, "colo-needs-pvh"),
        ("pvh", {"disks/0/script": None}, "colo-disk-not-replicated"),
        ("pvh", {**READ_ONLY, "disks/0/format": "qcow2"}, "colo-backend-not-supported"),
        ("pvh", {**READ_ONLY, "disks/0/backend": "qdisk"}, "colo-backend-not-supported"),
        ("pvh", {"vfbs": [{"devid": 0}]}, "colo-backend-not-supported"),
        ("pvh", {"nics/0/backend_domname": "network"}, "colo-backend-not-supported"),
        ("pvh", {"nics/0/script": "/etc/xen/scripts/vif-route"}, "colo-vif-routed"),
        ("pvh", {"nics/0/script": "vif-nat"}, "colo-vif-routed"),
        ("pvh", {"nics/0/script": "vif-openvswitch-checkpointd"}, None),
    ],
)
def test_colo_problem_names_what_cannot_be_rolled_back(kind: str, changes: dict[str, Any], code: str | None) -> None:
    problem = colo_problem(xl_config(kind, changes))
    assert (problem.code if problem else None) == code


def test_shell_config_changes_only_the_boot_and_the_memory_target() -> None:
    config = xl_config("pvh", {"b_info/target_memkb": 262144, "b_info/type.pvh": {"pvshim": "True"}})
    expected = json.loads(config)
    for key in ("cmdline", "bootloader", "bootloader_args"):
        del expected["b_info"][key]
    expected["b_info"] |= {"kernel": "/run/stub", "target_memkb": 524288, "type.pvh": {}}
    assert json.loads(shell_config(config, "/run/stub")) == expected
