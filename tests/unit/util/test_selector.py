"""Selecting a guest by name, domain ID or UUID."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.ha.ownership import Ownership
from checkpointd.hypervisor.base import DomainInfo, HostIdentity
from checkpointd.hypervisor.lookup import locate
from checkpointd.util.errors import NoSuchDomainError, UsageError
from checkpointd.util.selector import select

WEB = DomainInfo("12345678-1234-4234-8234-123456789abc", 4, "web", 16, 16, "xen", HostIdentity("b", 0, 0))
MAIL = replace(WEB, uuid="22345678-1234-4234-8234-123456789abc", domid=5, name="mail")


@pytest.mark.parametrize("guest", ["web", "4", WEB.uuid, WEB.uuid.upper()])
def test_select_name_domid_or_uuid_returns_the_guest(guest: str) -> None:
    assert select(guest, [MAIL, WEB]) is WEB


def test_select_unknown_guest_returns_none() -> None:
    assert select("we", [MAIL, WEB]) is None
    assert select("4", [Ownership(WEB.uuid, name="web")]) is None  # a record has no domain ID


def test_select_ambiguous_name_lists_the_candidates() -> None:
    with pytest.raises(UsageError, match=rf"web is ambiguous.*{WEB.uuid} \(domain 4\), {MAIL.uuid} \(domain 5\)"):
        select("web", [WEB, replace(MAIL, name="web")])


def test_locate_domid_or_uuid_does_not_list_domains() -> None:
    assert locate("4", pytest.fail) == (4, None)
    assert locate(WEB.uuid.upper(), pytest.fail) == (None, WEB.uuid)


def test_locate_name_prefers_a_domain_to_a_record() -> None:
    records = [Ownership(WEB.uuid, name="web")]
    assert locate("web", lambda: [MAIL, WEB], lambda: records) == (4, None)
    assert locate("web", lambda: [MAIL], lambda: records) == (None, WEB.uuid)


def test_locate_unknown_name_lists_the_guests() -> None:
    with pytest.raises(NoSuchDomainError, match=r"No guest is named web\. .*mail \(domain 5\)"):
        locate("web", lambda: [MAIL])
