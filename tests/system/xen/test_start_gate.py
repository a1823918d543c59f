"""The start gate of a guest without disks."""

from __future__ import annotations

from uuid import uuid4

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


@pytest.mark.one_host
def test_vif_hook_refuses_a_second_domain_of_a_guest_that_was_never_protected(rig: Rig) -> None:
    """The guest has no ownership record. The hook runs even for a domain that stays paused."""
    guest = Guest("diskless", network=True)
    create = f"""xl create -q -p {rig.configure(guest, rig.a)} 'uuid="{uuid4()}"' 'vif=["bridge=guests"]'"""
    rig.a.ssh(create)
    created = rig.a.ssh(f"""{create} 'name="clone"'""", check=False)
    assert created.code, "the clone has started"
    assert "still has domain" in created.out + created.err, created
    assert not rig.state(rig.a, "clone")
    rig.a.ssh(f"xl destroy {guest.name} && {create}")
