"""Device listing and device checks of a Xen domain, on a dictionary in place of xenstore."""

from __future__ import annotations

import re
from typing import Any

import pytest

from checkpointd.hypervisor.base import UnsafeOptions
from checkpointd.hypervisor.xen.devices.attached import (
    Device,
    check_devices,
    described_devices,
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


class FakeStore:
    """A xenstore as a dictionary of paths."""

    def __init__(self, nodes: dict[str, str]) -> None:
        self._nodes = nodes

    def read(self, path: str) -> str | None:
        return self._nodes.get(path)

    def list(self, path: str) -> list[str]:
        inside = (node.removeprefix(f"{path}/") for node in self._nodes if node.startswith(f"{path}/"))
        return list(dict.fromkeys(rest.partition("/")[0] for rest in inside))


def device(kind: str, ident: str, backend: dict[str, str], frontend: dict[str, str] | None = None) -> dict[str, str]:
    """Return the nodes that libxl, the backend and the frontend create for one device of domain 4."""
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
MODULE = Problem("redirect-unsupported", "The kernel has no module cls_bpf.", "Load the module.")


def found(*parts: dict[str, str]) -> tuple[Device, ...]:
    return devices_of(FakeStore({key: value for part in parts for key, value in part.items()}), 4)


def test_devices_of_guest_without_devices_is_empty() -> None:
    assert found({"/libxl/5/device/vif/0/backend": "another's"}) == ()


def test_device_attached_during_the_description_repeats_it() -> None:
    nodes = dict(VIF)
    both: Any = found(VIF, disk())

    def describe() -> Any:
        described = found(nodes)
        nodes.update(disk())
        return described

    assert described_devices(FakeStore(nodes), 4, describe) == (both, both)


def test_device_str_has_name_and_target() -> None:
    disk_there, console, vif = sorted(found(disk(), VIF, CONSOLE), key=lambda each: each.kind != "vbd")
    assert str(disk_there) == "xvda (phy:/dev/vg/web)"
    assert str(vif) == "vif0 (bridge xenbr0)"
    assert console.kind == "console"


def test_devices_of_sorts_disks_numerically() -> None:
    parts = [device("vbd", number, {"mode": "r"}) for number in ("51728", "768", "51712")]
    assert [each.ident for each in found(*parts)] == ["768", "51712", "51728"]


class RacingStore(FakeStore):
    """A xenstore from which the toolstack removes a device atomically, before read number `when`."""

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


def test_devices_of_with_concurrent_removal_returns_consistent_list() -> None:
    whole = found(VIF, disk())
    for when in range(1, 100):
        store = RacingStore(VIF, disk(), when)
        assert devices_of(store, 4) in (whole, found(VIF)), f"before read {when}"
        if store.left > 0:
            return
    pytest.fail("the scan does not terminate")


def test_console_is_accepted() -> None:
    assert require_supported(found(CONSOLE), NOTHING, {}) == []


def test_writable_disk_is_refused_with_hint() -> None:
    with pytest.raises(HypervisorError, match=r"xvda .*writable.*read-only"):
        require_supported(found(disk()), NOTHING, {})


def replicated_disk(mode: str = "w") -> dict[str, str]:
    return {**disk(mode), f"{BACKEND}/vbd/4/51712/script": "/etc/xen/scripts/block-checkpointd"}


def test_replicated_disk_is_accepted_with_and_without_buffering() -> None:
    assert require_supported(found(replicated_disk()), NOTHING, {}) == []
    assert require_supported(found(replicated_disk()), NOTHING, None) == []


COPY = "Shut down the guest, and copy the disk's contents to a local volume or raw file VOLUME. "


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
    (problem,) = check_devices(found(device("vbd", "51712", backend)), NOTHING, {}).refused
    assert re.match(f"{preparation}Configure the disk .* script=block-checkpointd, target={target}'", problem.hint)


def test_device_scan_with_guest_toggling_a_node_terminates() -> None:
    class Toggling(FakeStore):
        toggles = 0

        def read(self, path: str) -> str | None:
            if path != "/local/domain/4/device/vbd/51712/feature-persistent":
                return super().read(path)
            self.toggles += 1
            assert self.toggles < 10, "the guest keeps the scan running"
            return str(self.toggles % 2)

    assert len(devices_of(Toggling(disk("r", ours="1")), 4)) == 1


def test_writable_disk_with_unsafe_disk_is_listed_as_risk() -> None:
    (shown,) = require_supported(found(disk()), EVERYTHING, {})
    assert "xvda" in shown.message
    assert "databases may be lost at the next boot" in shown.message
    assert "--unsafe-disk" in shown.message


def test_disk_without_mode_r_counts_as_writable() -> None:
    assert require_supported(found(disk("r")), NOTHING, {}) == []
    for mode in ("w", "", "R"):
        assert check_devices(found(disk(mode)), NOTHING, {}).refused, mode
    entry = {"/libxl/4/device/vbd/51712": ""}  # and no backend at all
    assert check_devices(found(entry), NOTHING, {}).refused


def test_vif_interface_is_its_dom0_name() -> None:
    (vif,) = found(VIF)
    assert (vif.interface, vif.mac) == ("vif4.0", "00:16:3e:00:00:01")
    (renamed,) = found(VIF, {f"{BACKEND}/vif/4/0/vifname": "web0"})
    assert renamed.interface == "web0"
    (elsewhere,) = found(ELSEWHERE)
    assert elsewhere.interface == ""


def test_bufferable_vif_is_accepted() -> None:
    for allow in (NOTHING, EVERYTHING):
        assert require_supported(found(VIF), allow, {"vif5.0": MODULE}) == []


@pytest.mark.parametrize(
    ("nodes", "why"),
    [
        (VIF, "module cls_bpf.*Load the module"),
        (ELSEWHERE, "driver domain.*`backend=`"),
        (BUFFERED, "`xl remus` .*Stop `xl"),
    ],
)
def test_unbufferable_vif_is_refused_or_listed_as_risk(nodes: dict[str, str], why: str) -> None:
    obstacles = {"vif4.0": MODULE} if nodes is VIF else {}
    with pytest.raises(HypervisorError, match=rf"vif0 .*{why}"):
        require_supported(found(nodes), NOTHING, obstacles)
    (shown,) = require_supported(found(nodes), UnsafeOptions(disk=False, output=True, untested=False), obstacles)
    assert "vif0" in shown.message
    assert "--unsafe-output" in shown.message


def test_unbufferable_vif_without_buffering_is_accepted() -> None:
    assert require_supported(found(ELSEWHERE), NOTHING, None) == []


def test_device_changes_ignores_xl_remus_buffer() -> None:
    assert device_changes(found(VIF), found(BUFFERED)) == []


def test_unsafe_option_allows_only_its_risk() -> None:
    with pytest.raises(HypervisorError, match="vif0"):
        require_supported(found(ELSEWHERE), UnsafeOptions(disk=True, output=False, untested=True), {})
    with pytest.raises(HypervisorError, match="xvda"):
        require_supported(found(disk()), UnsafeOptions(disk=False, output=True, untested=True), {})


@pytest.mark.parametrize("mode", ["r", "w"])
def test_persistent_grants_are_always_refused(mode: str) -> None:
    with pytest.raises(HypervisorError, match=r"persistent grants.*feature_persistent=0"):
        require_supported(found(disk(mode, theirs="1", ours="1")), EVERYTHING, {})


@pytest.mark.parametrize(("theirs", "ours"), [("1", "0"), ("0", "1"), (None, "1"), ("1", None)])
def test_persistent_grants_need_both_ends(theirs: str | None, ours: str | None) -> None:
    assert require_supported(found(disk("r", theirs, ours)), NOTHING, {}) == []


@pytest.mark.parametrize("kind", ["pci", "dtdev", "vusb", "9pfs", "vtpm", "virtio", "invented"])
def test_passthrough_and_unknown_devices_are_always_refused(kind: str) -> None:
    with pytest.raises(HypervisorError, match=f"{kind} 0"):
        require_supported(found(device(kind, "0", {})), EVERYTHING, {})


def test_keyboard_and_framebuffer_are_accepted() -> None:
    assert require_supported(found(device("vkbd", "0", {}), device("vfb", "0", {})), NOTHING, {}) == []


def test_vif_with_unbufferable_emulated_nic_is_refused() -> None:
    """An HVM guest uses the emulated NIC until its PV drivers load."""
    obstacle = Problem("foreign-filter", "Another filter comes first.", "Remove the filter.")
    with pytest.raises(HypervisorError, match="Another filter"):
        require_supported(found(VIF), NOTHING, {"vif4.0-emu": obstacle})


def test_refusal_lists_every_problem() -> None:
    with pytest.raises(HypervisorError) as refusal:
        require_supported(found(disk(), ELSEWHERE, device("pci", "0", {})), NOTHING, {})
    assert all(name in str(refusal.value) for name in ("xvda", "vif0", "pci 0"))


def test_disk_without_qemu_backend_is_always_refused() -> None:
    """QEMU 7.2 drops a read-only image of an HVM guest. The guest runs, but its failover fails."""
    copy = {"dev": "sdc", "type": "qdisk", "params": "aio:/srv/boot.img", "mode": "r"}
    entry = {f"/libxl/4/device/vbd/2080/{key}": value for key, value in copy.items()}
    (refused,) = check_devices(found(device("vbd", "2080", {}), entry), EVERYTHING, {}).refused
    assert refused.message.startswith("QEMU could not create a backend for disk sdc (qdisk:aio:/srv/boot.img).")
    assert not check_devices(found(device("vbd", "2080", copy), entry), NOTHING, {}).refused


def test_interfaces_of_returns_dom0_names_with_emulated_nics_last() -> None:
    named = device("vif", "1", {"vifname": "shop0", "mac": "00:16:3e:00:00:02"})
    half_made = device("vif", "2", {})
    store = FakeStore({**CONSOLE, **VIF, **named, **half_made})
    first, second = "00:16:3e:00:00:01", "00:16:3e:00:00:02"
    names = {"vif4.0": first, "shop0": second, "vif4.0-emu": first, "shop0-emu": second}
    assert list(interfaces_of(store, 4).items()) == list(names.items()), "emulated cards last"
    assert interfaces_of(store, 5) == {}
