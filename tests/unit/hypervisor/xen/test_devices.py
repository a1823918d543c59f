"""The devices of a Xen domain, from a xenstore that is a dictionary: what refuses protection, what is shown."""

from __future__ import annotations

import re

import pytest

from checkpointd.hypervisor.base import UnsafeOptions
from checkpointd.hypervisor.xen.devices import (
    Device,
    check_devices,
    device_changes,
    devices_of,
    interfaces_of,
    require_supported,
)
from checkpointd.util.errors import HypervisorError
from checkpointd.util.problem import Problem

NOTHING = UnsafeOptions(disk=False, output=False, untested=False)
EVERYTHING = UnsafeOptions(disk=True, output=True, untested=True)
BACKEND = "/local/domain/0/backend"


class Store:
    """A xenstore as a dictionary of paths."""

    def __init__(self, nodes: dict[str, str]) -> None:
        self._nodes = nodes

    def read(self, path: str) -> str | None:
        return self._nodes.get(path)

    def list(self, path: str) -> list[str]:
        inside = (node.removeprefix(f"{path}/") for node in self._nodes if node.startswith(f"{path}/"))
        return list(dict.fromkeys(rest.partition("/")[0] for rest in inside))


def device(kind: str, ident: str, backend: dict[str, str], frontend: dict[str, str] | None = None) -> dict[str, str]:
    """The nodes that libxl, a backend and a frontend make for one device of domain 4."""
    behind, front = f"{BACKEND}/{kind}/4/{ident}", f"/local/domain/4/device/{kind}/{ident}"
    entry = f"/libxl/4/device/{kind}/{ident}"
    return {
        entry: "",
        f"{entry}/backend": behind,
        f"{entry}/frontend": front,
        **{f"{behind}/{key}": value for key, value in backend.items()},
        **{f"{front}/{key}": value for key, value in (frontend or {}).items()},
    }


def disk(mode: str = "w", theirs: str | None = None, ours: str | None = None) -> dict[str, str]:
    backend = {"dev": "xvda", "type": "phy", "params": "/dev/vg/web", "mode": mode}
    return device(
        "vbd",
        "51712",
        backend if ours is None else {**backend, "feature-persistent": ours},
        {} if theirs is None else {"feature-persistent": theirs},
    )


CONSOLE = {"/libxl/4/device/console/0/backend": f"{BACKEND}/console/4/0"}
VIF = device("vif", "0", {"bridge": "xenbr0", "mac": "00:16:3e:00:00:01"})
# The same in a driver domain, and with a buffer of `xl remus`.
ELSEWHERE = {
    path.replace("/domain/0/", "/domain/3/"): value.replace("/domain/0/", "/domain/3/") for path, value in VIF.items()
}
BUFFERED = {**VIF, "/libxl/4/remus/netbuf/0/ifb": "ifb0"}
MODULE = Problem("redirect-unsupported", "the kernel has no module cls_bpf", "load it")


def found(*parts: dict[str, str]) -> tuple[Device, ...]:
    return devices_of(Store({key: value for part in parts for key, value in part.items()}), 4)


def test_a_guest_without_devices_has_none() -> None:
    assert found({"/libxl/5/device/vif/0/backend": "another's"}) == ()


def test_devices_are_named_as_a_person_knows_them() -> None:
    disk_there, console, vif = sorted(found(disk(), VIF, CONSOLE), key=lambda each: each.kind != "vbd")
    assert str(disk_there) == "xvda (phy:/dev/vg/web)"
    assert str(vif) == "vif0 (bridge xenbr0)"
    assert console.kind == "console"


def test_disks_are_in_the_order_of_their_numbers() -> None:
    parts = [device("vbd", number, {"mode": "r"}) for number in ("51728", "768", "51712")]
    assert [each.ident for each in found(*parts)] == ["768", "51712", "51728"]


class Detached(Store):
    """A xenstore from which the toolstack takes a device away, at once, before the read number `when`."""

    def __init__(self, kept: dict[str, str], going: dict[str, str], when: int) -> None:
        super().__init__({**kept, **going})
        self._kept = kept
        self.left = when

    def _pass(self) -> None:
        self.left -= 1
        if self.left == 0:
            self._nodes = self._kept

    def read(self, path: str) -> str | None:
        self._pass()
        return super().read(path)

    def list(self, path: str) -> list[str]:
        self._pass()
        return super().list(path)


def test_a_device_that_goes_while_it_is_read_is_there_or_not() -> None:
    whole = found(VIF, disk())
    for when in range(1, 100):
        store = Detached(VIF, disk(), when)
        assert devices_of(store, 4) in (whole, found(VIF)), f"before read {when}"
        if store.left > 0:
            return
    pytest.fail("it never has its fill")


def test_console_is_harmless() -> None:
    assert require_supported(found(CONSOLE), NOTHING, {}) == []


def test_a_writable_disk_is_refused_and_says_what_to_do() -> None:
    with pytest.raises(HypervisorError, match=r"xvda .*writable.*read-only.*--unsafe-disk"):
        require_supported(found(disk()), NOTHING, {})


def served_by_us(mode: str = "w") -> dict[str, str]:
    return {**disk(mode), f"{BACKEND}/vbd/4/51712/script": "/etc/xen/scripts/block-checkpointd"}


def test_a_disk_of_our_script_is_no_problem_unless_the_guest_is_only_saved() -> None:
    assert require_supported(found(served_by_us()), NOTHING, {}) == []
    with pytest.raises(HypervisorError, match=r"not replicated.*; make it read-only, or accept"):
        require_supported(found(served_by_us()), NOTHING, None)


COPY = "shut the guest down, copy the disk's contents to a local volume or raw file VOLUME, "


# `type`, `params` and `script` as libxl writes them (libxl_disk.c, device_disk_add). A raw image for QEMU is "aio:".
@pytest.mark.parametrize(
    ("driver", "params", "script", "preparation", "target"),
    [
        ("phy", "/dev/vg/web", "block", "", "/dev/vg/web"),
        ("phy", "/srv/web.img", "block", "", "/srv/web.img"),
        ("qdisk", "aio:/srv/web.raw", "", "", "/srv/web.raw"),
        ("qdisk", "aio:/dev/vg/web", "", "", "/dev/vg/web"),
        (
            "qdisk",
            "qcow2:/srv/web.qcow2",
            "",
            ".*-f qcow2 -O raw /srv/web.qcow2 /srv/web.qcow2.raw`.*",
            "/srv/web.qcow2.raw",
        ),
        ("qdisk", "vhd:/srv/a b.vhd", "", ".*-f vpc -O raw '/srv/a b.vhd' '/srv/a b.vhd.raw'`.*", "/srv/a b.vhd.raw"),
        ("qdisk", "qcow2:/dev/vg/web", "", ".*a new volume VOLUME.*-O raw /dev/vg/web VOLUME`.*", "VOLUME"),
        ("qdisk", "aio:rbd:pool/web", "", COPY, "VOLUME"),
        ("phy", "web", "block-drbd", COPY, "VOLUME"),
        ("phy", "/dev/drbd0", "block", COPY, "VOLUME"),
        ("phy", "iqn=iqn.2020-01.x:web,portal=10.0.0.5", "block-iscsi", COPY, "VOLUME"),
        ("phy", "/srv/encrypted.img", "block-site", COPY, "VOLUME"),
    ],
)
def test_hint_for_unreplicated_disk_is_usable(
    driver: str, params: str, script: str, preparation: str, target: str
) -> None:
    backend = {"dev": "xvda", "type": driver, "params": params, "mode": "w"}
    if script:
        backend["script"] = f"/etc/xen/scripts/{script}"
    (text,) = check_devices(found(device("vbd", "51712", backend)), NOTHING, {}).refused
    assert re.match(f"{preparation}write it .* script=block-checkpointd, target={target}'", text.partition("; ")[2])


def test_device_scan_with_guest_toggling_a_node_terminates() -> None:
    class Toggling(Store):
        toggles = 0

        def read(self, path: str) -> str | None:
            if path != "/local/domain/4/device/vbd/51712/feature-persistent":
                return super().read(path)
            self.toggles += 1
            assert self.toggles < 10, "the guest keeps the scan running"
            return str(self.toggles % 2)

    assert len(devices_of(Toggling(disk("r", ours="1")), 4)) == 1


def test_a_writable_disk_that_is_allowed_is_shown_with_what_will_happen() -> None:
    (shown,) = require_supported(found(disk()), EVERYTHING, {})
    assert "xvda" in shown
    assert "databases may be lost at the next boot" in shown
    assert "--unsafe-disk" in shown


def test_a_disk_is_read_only_only_if_its_backend_says_so() -> None:
    assert require_supported(found(disk("r")), NOTHING, {}) == []
    for mode in ("w", "", "R"):
        assert check_devices(found(disk(mode)), NOTHING, {}).refused, mode
    entry = {"/libxl/4/device/vbd/51712": ""}  # and no backend at all
    assert check_devices(found(entry), NOTHING, {}).refused


def test_a_vif_is_known_by_its_name_in_dom0() -> None:
    (vif,) = found(VIF)
    assert (vif.interface, vif.mac) == ("vif4.0", "00:16:3e:00:00:01")
    (renamed,) = found(VIF, {f"{BACKEND}/vif/4/0/vifname": "web0"})
    assert renamed.interface == "web0"
    (elsewhere,) = found(ELSEWHERE)
    assert elsewhere.interface == ""


def test_a_vif_that_can_be_held_is_no_problem() -> None:
    for allow in (NOTHING, EVERYTHING):
        assert require_supported(found(VIF), allow, {"vif5.0": MODULE}) == []


@pytest.mark.parametrize(
    ("nodes", "why"),
    [
        (VIF, "module cls_bpf; load it"),
        (ELSEWHERE, "driver domain.* Give the vif"),
        (BUFFERED, "`xl remus` .* Stop `xl"),
    ],
)
def test_a_vif_that_cannot_be_held_is_refused_or_shown(nodes: dict[str, str], why: str) -> None:
    obstacles = {"vif4.0": MODULE} if nodes is VIF else {}
    with pytest.raises(HypervisorError, match=rf"vif0 .*{why}.*--unsafe-output"):
        require_supported(found(nodes), NOTHING, obstacles)
    (shown,) = require_supported(found(nodes), UnsafeOptions(disk=False, output=True, untested=False), obstacles)
    assert "vif0" in shown
    assert "--unsafe-output" in shown


def test_no_vif_is_a_problem_for_one_who_holds_nothing() -> None:
    assert require_supported(found(ELSEWHERE), NOTHING, None) == []


def test_a_buffer_of_xl_remus_is_no_other_device() -> None:
    assert device_changes(found(VIF), found(BUFFERED)) == []


def test_no_allowance_stands_for_another() -> None:
    with pytest.raises(HypervisorError, match="vif0"):
        require_supported(found(ELSEWHERE), UnsafeOptions(disk=True, output=False, untested=True), {})
    with pytest.raises(HypervisorError, match="xvda"):
        require_supported(found(disk()), UnsafeOptions(disk=False, output=True, untested=True), {})


@pytest.mark.parametrize("mode", ["r", "w"])
def test_persistent_grants_are_refused_in_any_case(mode: str) -> None:
    with pytest.raises(HypervisorError, match=r"persistent grants.*feature_persistent=0"):
        require_supported(found(disk(mode, theirs="1", ours="1")), EVERYTHING, {})


@pytest.mark.parametrize(("theirs", "ours"), [("1", "0"), ("0", "1"), (None, "1"), ("1", None)])
def test_persistent_grants_need_both_ends(theirs: str | None, ours: str | None) -> None:
    assert require_supported(found(disk("r", theirs, ours)), NOTHING, {}) == []


@pytest.mark.parametrize("kind", ["pci", "dtdev", "vusb", "9pfs", "vtpm", "virtio", "invented"])
def test_passthrough_and_the_unknown_are_refused_in_any_case(kind: str) -> None:
    with pytest.raises(HypervisorError, match=f"{kind} 0"):
        require_supported(found(device(kind, "0", {})), EVERYTHING, {})


def test_what_an_hvm_guest_has_for_a_person_is_in_nobodys_way() -> None:
    assert require_supported(found(device("vkbd", "0", {}), device("vfb", "0", {})), NOTHING, {}) == []


def test_an_emulated_card_that_cannot_be_held_is_refused_with_its_vif() -> None:
    """An HVM guest sends by it until its own drivers run."""
    with pytest.raises(HypervisorError, match="somebody's filter"):
        require_supported(
            found(VIF),
            NOTHING,
            {"vif4.0-emu": Problem("foreign-filter", "somebody's filter comes first", "take it away")},
        )


def test_every_reason_is_told_at_once() -> None:
    with pytest.raises(HypervisorError) as refusal:
        require_supported(found(disk(), ELSEWHERE, device("pci", "0", {})), NOTHING, {})
    assert all(name in str(refusal.value) for name in ("xvda", "vif0", "pci 0"))


def test_a_disk_whose_backend_qemu_has_removed_is_refused_in_any_case() -> None:
    """QEMU 7.2 does that to a read-only image of an HVM guest. The guest runs, and its failover fails."""
    copy = {"dev": "sdc", "type": "qdisk", "params": "aio:/srv/boot.img", "mode": "r"}
    entry = {f"/libxl/4/device/vbd/2080/{key}": value for key, value in copy.items()}
    (refused,) = check_devices(found(device("vbd", "2080", {}), entry), EVERYTHING, {}).refused
    assert refused.startswith("sdc (qdisk:aio:/srv/boot.img): QEMU could not make a backend")
    assert not check_devices(found(device("vbd", "2080", copy), entry), NOTHING, {}).refused


def test_the_interfaces_of_a_guest_are_named_as_in_dom0() -> None:
    named = device("vif", "1", {"vifname": "shop0", "mac": "00:16:3e:00:00:02"})
    half_made = device("vif", "2", {})
    store = Store({**CONSOLE, **VIF, **named, **half_made})
    first, second = "00:16:3e:00:00:01", "00:16:3e:00:00:02"
    names = {"vif4.0": first, "shop0": second, "vif4.0-emu": first, "shop0-emu": second}
    assert list(interfaces_of(store, 4).items()) == list(names.items()), "emulated cards last"
    assert interfaces_of(store, 5) == {}
