"""The relinquish of a guest that has not booted since an offline switchover."""

from __future__ import annotations

from pathlib import Path

import pytest

from checkpointd.secondary.guest import boot_request
from tests.support.rigs.owned_host import OwnedHost


@pytest.fixture
def host(tmp_path: Path) -> OwnedHost:
    made = OwnedHost(tmp_path)
    made.stand_by()
    made.change(lambda old: old.without_replica(final=True).took_over_offline(1))
    return made


def test_relinquish_consents_to_each_concurrent_request_of_one_boot(host: OwnedHost) -> None:
    """libxl runs the hotplug scripts of a guest's disks in parallel."""
    record = host.record
    assert [boot_request.relinquish(host.records, record).objection for _ in range(2)] == [None, None]
    assert (host.record.is_owner, host.record.term) == (False, record.term + 1)


def test_relinquish_objects_if_the_guest_has_just_booted_here(host: OwnedHost) -> None:
    record = host.record
    host.change(lambda old: old.started("domain", [], inherit=True))
    assert boot_request.relinquish(host.records, record).objection
    assert host.record.is_owner
