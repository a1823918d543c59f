"""Which guests can have a shell or a secondary VM, and the configuration of a shell."""

from __future__ import annotations

import json
from typing import Any

import pytest

from checkpointd.hypervisor.xen.toolstack.shell import can_have_shell, colo_problem, shell_config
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


@pytest.mark.parametrize(
    ("kind", "changes", "expected"),
    [
        ("pvh", {}, True),
        ("pvh", READ_ONLY, True),
        ("pvh", {"nics/0/script": "/etc/xen/scripts/vif-openvswitch", "p9s": []}, True),
        ("hvm", {}, False),
        ("pvh", {"disks/0/script": None}, False),
        ("pvh", {**READ_ONLY, "disks/0/script": "block-drbd"}, False),
        ("pvh", {"nics/0/script": "vif-evpn"}, False),
        ("pvh", {"nics/0/ifname": "web0"}, False),
        ("pvh", {"channels": [{"devid": 0}]}, False),
        ("pvh", {"b_info/type.pvh": {"pvshim": "True"}}, False),
        ("pvh", {"c_info": None}, False),
    ],
)
def test_replica_gets_a_shell_only_with_known_devices(kind: str, changes: dict[str, Any], expected: bool) -> None:
    assert can_have_shell(xl_config(kind, changes)) == expected


def test_shell_config_has_little_memory_but_the_paging_pool_of_the_guest() -> None:
    config = xl_config("pvh", {"b_info/max_vcpus": 3, "b_info/type.pvh": {"pvshim": "True"}})
    expected = json.loads(config)
    for key in ("cmdline", "bootloader", "bootloader_args"):
        del expected["b_info"][key]
    expected["b_info"] |= {"kernel": "/run/stub", "type.pvh": {}}
    expected["b_info"] |= {"max_memkb": 16384, "target_memkb": 16384, "shadow_memkb": 3 * 1024 + 512 * 8}
    assert json.loads(shell_config(config, "/run/stub")) == expected
