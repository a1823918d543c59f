"""The start gate of a guest without disks."""

from __future__ import annotations

import pytest

from tests.support.lab.guests import STORE, STORE_UUID, Guest
from tests.support.lab.rig import Rig


@pytest.mark.one_host
@pytest.mark.parametrize("script", ["vif-bridge", "vif-openvswitch-checkpointd"])
def test_vif_hook_refuses_a_guest_that_another_host_owns(rig: Rig, script: str) -> None:
    """The configuration has no disk, so only the hook of Xen's vif script can call the start gate."""
    rig.make_owner_volumes()
    rig.a.ssh(f"checkpointd disk assign {STORE_UUID} {STORE}")
    guest = Guest("diskless", network=True)
    settings = f"""'uuid="{STORE_UUID}"' 'vif=["bridge=guests,script={script}"]'"""
    created = rig.a.ssh(f"xl create -q {rig.configure(guest, rig.a)} {settings}", check=False)
    assert created.code, "the guest has started"
    assert "The guest is not started" in created.out + created.err, created
    assert not rig.state(rig.a, guest.name)
