"""New definitions of a Xen guest.

xl_listings.jsonl has files, with their `xl -N create` and `xl list -l` on 4.17. xl_defaults.jsonl has what
libxl_domain_need_memory() of 4.17 made of the former, with a stub for the hypervisor.
"""

from __future__ import annotations

import copy
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.cluster.local import reconfiguration
from checkpointd.cluster.local.volumes import describe_occupied
from checkpointd.ha import consent, start_gate
from checkpointd.ha.ownership import VolumeContent
from checkpointd.ha.schema import GuestSpec
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import AllowLists, Capacity, UnsafeOptions
from checkpointd.hypervisor.xen.hypervisor import XenHypervisor
from checkpointd.hypervisor.xen.toolstack import config_diff, config_file, conversion, guest_files, requirements, xl
from checkpointd.util.definition import Definition, Edit
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.errors import CheckpointdError
from tests.support import ROOT

PVH, HVM = map(json.loads, (ROOT / "tests/support/data/xl_listings.jsonl").read_text().splitlines())
COMPLETED = [*map(json.loads, (ROOT / "tests/support/data/xl_defaults.jsonl").read_text().splitlines())]
UUID, MAC = PVH["listed"]["c_info"]["uuid"], PVH["listed"]["nics"][0]["mac"]


class Owner:
    """A Xen host without Xen, on which the guest PVH has the replicated disk `old`. xl prints `parsed`."""

    def __init__(self, directory: Path, patch: pytest.MonkeyPatch) -> None:
        self.directory, self.records = directory, OwnershipStore(directory / "state")
        self.missing: list[str] = []
        for name in ("old", "new"):
            (directory / name).write_bytes(b"x" * 4096)
        self.parsed = {**copy.deepcopy(PVH["parsed"]), "disks": [self.disk("xvda", "old")]}
        stored = json.dumps({**PVH["listed"], "disks": self.parsed["disks"]})
        self.info = DomainInfo(UUID, 3, "web", 1, 40960, "xen", HostIdentity("", 0, 0), {"xl": stored}, {"xvda": 4096})
        self.hypervisor = XenHypervisor.__new__(XenHypervisor)  # its constructor opens Xen's libraries
        self.hypervisor._allow = UnsafeOptions(
            disk=False, output=False, untested=False, lists=AllowLists(storage=("/root", str(directory)))
        )
        patch.setattr(self.hypervisor, "domains", lambda: [self.info])
        patch.setattr(self.hypervisor, "capacity", lambda: Capacity(0, 100 << 20))
        patch.setattr(requirements, "missing", lambda _: self.missing)
        patch.setattr(xl, "run", lambda *_, **__: json.dumps(self.parsed))
        patch.setattr(config_file, "DIRECTORY", directory)
        patch.setattr(config_file, "parse", config_file.parse.__wrapped__)

    def disk(self, vdev: str, name: str) -> dict[str, Any]:
        path = str(self.directory / name)
        return {"pdev_path": path, "vdev": vdev, "format": "raw", "script": "block-checkpointd", "readwrite": 1}

    def redefine(self) -> Definition:
        spec, edit = GuestSpec(info=self.info), Edit(xl_config=PVH["cfg"])
        return reconfiguration.redefine(self.hypervisor, self.records, spec, edit)

    def assign(self, uuid: str, content: VolumeContent) -> None:
        (found,) = start_gate.probe_paths({"xvdb": self.directory / "new"})
        volume = replace(consent.to_destroy(Path(found.path), found.identity, found.disk), content=content)
        self.records.update(uuid, lambda record: replace(record, volumes=(volume,)))


@pytest.fixture
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Owner:
    return Owner(tmp_path, monkeypatch)


@pytest.mark.parametrize("recorded", [PVH, HVM])
def test_unedited_file_does_not_differ_from_its_domain(recorded: dict[str, Any]) -> None:
    assert config_diff.differences(json.dumps(recorded["listed"]), json.dumps(recorded["parsed"])) == ()


@pytest.mark.parametrize("recorded", COMPLETED)
def test_unedited_file_does_not_differ_from_a_domain_created_with_autoballooning(recorded: dict[str, Any]) -> None:
    assert config_diff.differences(json.dumps(recorded["completed"]), json.dumps(recorded["parsed"])) == ()


@pytest.mark.parametrize("state", ["parsed", "completed"])
def test_settings_other_than_the_default_differ_in_both_directions(state: str) -> None:
    plain, changed = COMPLETED[-2:]
    for guest, file in ((plain, changed), (changed, plain)):
        found = config_diff.differences(json.dumps(guest[state]), json.dumps(file["parsed"]))
        assert {"vnc enable", "sdl enable", "spice enable", "boot", "hpet"} <= {each.split(":")[0] for each in found}


def test_changed_password_is_not_shown() -> None:
    parsed = copy.deepcopy(HVM["parsed"])
    parsed["b_info"]["type.hvm"]["vnc"]["passwd"] = "secret"
    assert config_diff.differences(json.dumps(HVM["listed"]), json.dumps(parsed)) == ("vnc passwd: changed",)


def test_vif_keeps_its_address_when_another_is_inserted_before_it() -> None:
    parsed = {"nics": [{"devid": 0, "bridge": "other"}, {"devid": 1, "bridge": "guests"}]}
    nics = json.loads(config_diff.with_macs_of(json.dumps(PVH["listed"]), json.dumps(parsed)))["nics"]
    assert [nic.get("mac") for nic in nics] == [None, MAC]


def test_new_definition_has_each_change(owner: Owner) -> None:
    owner.parsed["b_info"] |= {"max_memkb": 256 << 10, "target_memkb": 256 << 10, "ramdisk": None}
    owner.parsed["disks"].append(owner.disk("xvdb", "new"))
    owner.parsed["nics"][0]["bridge"] = "dmz"
    (owner.directory / "old").write_bytes(bytes(8192))
    new = owner.redefine()
    assert set(new.differences) == {
        "memory: 160MiB -> 256MiB",
        "ramdisk: /root/initrd.gz -> none",
        "vif 0 bridge: guests -> dmz",
        f"disk xvdb: added ({owner.directory}/new)",
        "disk xvda: 4KiB -> 8KiB",
    }
    assert (new.info.max_pages, new.info.disks, new.info.p2m_problem) == (65536, {"xvda": 8192, "xvdb": 4096}, None)
    assert MAC in new.info.restore_config


REFUSED = {
    "defines mail": lambda it: it.parsed["c_info"].update(name="mail"),
    "PV guests": lambda it: it.parsed["c_info"].update(type="pv"),
    "Remove `maxmem`": lambda it: it.parsed["b_info"].update(max_memkb=1 << 20),
    "needs another 864": lambda it: it.parsed["b_info"].update(max_memkb=1 << 20, target_memkb=1 << 20),
    "model=virtio-net": lambda it: it.parsed["b_info"].update(device_model="/etc/xen/scripts/qemu-checkpointd"),
    "allow-guest-settings": lambda it: it.parsed["b_info"].update(bootloader="/root/program"),
    "requires bridge guests": lambda it: it.missing.append("bridge guests"),
    "cannot be replicated": lambda it: it.parsed["disks"][0].pop("script"),
    "Create or activate": lambda it: it.parsed["disks"].append(it.disk("xvdb", "absent")),
    "each vdev once": lambda it: it.parsed["disks"].append(it.disk("xvda", "new")),
    "new cannot become xvda": lambda it: it.parsed.update(disks=[it.disk("xvda", "new")]),
    "old cannot become xvdb": lambda it: it.parsed.update(disks=[it.disk("xvdb", "old")]),
    "belongs to the guest": lambda it: (
        it.parsed["disks"].append(it.disk("xvdb", "new")),
        it.assign("0" + UUID[1:], VolumeContent.REPLICA),
    ),
}


@pytest.mark.parametrize("message", REFUSED)
def test_definition_that_could_not_boot_or_be_protected_is_refused(owner: Owner, message: str) -> None:
    REFUSED[message](owner)  # type: ignore[no-untyped-call]
    with pytest.raises(CheckpointdError, match=message):
        owner.redefine()


@pytest.mark.parametrize("content", [None, *VolumeContent])
def test_volume_of_added_disk_is_occupied_unless_it_is_discarded(owner: Owner, content: VolumeContent | None) -> None:
    """That includes a replica, unless the owner's volume continues its disk."""
    owner.parsed["disks"].append(owner.disk("xvdb", "new"))
    if content:
        owner.assign(UUID, content)
    found = describe_occupied(owner.hypervisor, owner.records, owner.redefine().info, {"xvdb": None}, "beta")
    assert (str(owner.directory / "new") in found) == (content is not VolumeContent.DISCARDED)


@pytest.mark.parametrize(
    ("text", "belongs"),
    [
        (PVH["cfg"], True),
        ("memory = 1; name = 'web'", True),
        ("# name = 'web'", False),
        (PVH["cfg"].replace(UUID, "0" + UUID[1:]), False),
    ],
)
def test_edited_file_of_guest_is_reported(owner: Owner, text: str, belongs: bool) -> None:
    (owner.directory / "any.cfg").write_text(text)
    assert guest_files.edited([owner.info]) == {}
    del owner.parsed["nics"]
    assert ("vif 0: removed (guests)" in str(guest_files.edited([owner.info]).get(UUID))) == belongs


def test_file_without_memory_has_the_default_of_libxl(owner: Owner) -> None:
    for name in ("max_memkb", "target_memkb"):
        del owner.parsed["b_info"][name]
    assert owner.redefine().info.ram_pages == 32 << 8
    assert "maxmem" not in conversion.needed("", json.loads(config_file.parse("", UUID)), virtio=False)
