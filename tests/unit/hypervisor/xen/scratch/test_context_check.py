"""When a guest's context is checked, and that no scratch domain is left. Xen's part runs in the lab."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from checkpointd.hypervisor.xen.scratch import context_check
from checkpointd.hypervisor.xen.scratch.context_check import ContextCheck
from checkpointd.util.errors import HypervisorError, UnsupportedGuestError
from tests.support.fakes.dom0 import info_of
from tests.support.fakes.xl_configs import xl_config

INFO = replace(info_of(), config={"xl": xl_config("pvh")})


class FakeXen:
    """Takes the place of the scratch domains, and of the hypercalls on them."""

    def __init__(self) -> None:
        self.domains: list[object] = []  # the settings of those that exist
        self.loaded: list[bytes] = []
        self.error: HypervisorError | None = None  # of each load

    def create(self, _libs: object, _kernel: bytes, settings: object) -> SimpleNamespace:
        self.domains.append(settings)
        return SimpleNamespace(wait=lambda: 9, close=lambda: self.domains.remove(settings))

    def load(self, _libs: object, _domid: int, _static: bytes, context: bytes) -> None:
        self.loaded.append(context)
        if self.error:
            raise self.error


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> FakeXen:
    made = FakeXen()
    monkeypatch.setattr(context_check, "ScratchDomain", made.create)
    monkeypatch.setattr(context_check, "_load", made.load)
    monkeypatch.setattr(context_check, "CheckpointContext", SimpleNamespace(parse=bytes))
    return made


@pytest.fixture
def check(fake: FakeXen) -> ContextCheck:
    made = ContextCheck(None)
    made.start(INFO, b"static")
    assert len(fake.domains) == 1
    return made


def test_check_runs_once_per_domain_of_the_guest(check: ContextCheck, fake: FakeXen) -> None:
    check.finish(b"first")
    check.finish(b"second")
    check.start(INFO, b"static")
    check.finish(b"new session")
    check.start(replace(INFO, domid=INFO.domid + 1), b"static")
    check.finish(b"rebooted")
    assert (fake.loaded, fake.domains, check.unverified) == ([b"first", b"rebooted"], [], False)


def test_rejected_context_is_rejected_until_the_guest_has_another_domain(check: ContextCheck, fake: FakeXen) -> None:
    fake.error = UnsupportedGuestError("too long")
    for _ in range(2):
        with pytest.raises(UnsupportedGuestError):
            check.finish(b"resent")
        assert not fake.domains
    with pytest.raises(UnsupportedGuestError, match="too long"):
        check.start(INFO, b"static")
    check.start(replace(INFO, domid=INFO.domid + 1), b"static")
    assert len(fake.domains) == 1


def test_cancel_destroys_the_domain_and_does_not_skip_the_check(check: ContextCheck, fake: FakeXen) -> None:
    check.start(INFO, b"static")
    check.cancel()
    assert not fake.domains
    check.finish(b"first")
    assert (fake.loaded, fake.domains) == ([b"first"], [])


def test_impossible_check_accepts_the_guest_until_the_next_session(check: ContextCheck, fake: FakeXen) -> None:
    fake.error = HypervisorError("no memory")
    check.finish(b"first")
    check.finish(b"second")
    assert (check.unverified, fake.domains) == (True, [])
    fake.error = None
    check.start(INFO, b"static")
    check.finish(b"new session")
    assert (fake.loaded, check.unverified) == ([b"first", b"new session"], False)


@pytest.mark.parametrize(
    ("name", "changes", "settings"),
    [
        ("pvh", {"b_info/type.pvh": {"pvshim": "True"}}, {"type": "pvh", "vcpus": 1}),
        ("pvh", {"c_info/hap": "False"}, {"type": "pvh", "vcpus": 1, "hap": 0}),
        ("hvm", {"b_info/device_model": "/bin/q"}, {"type": "hvm", "vcpus": 2, "device_model_override": "/bin/q"}),
        ("hvm", {"b_info/device_model": "/etc/xen/scripts/qemu-checkpointd"}, {"type": "hvm", "vcpus": 2}),
    ],
)
def test_scratch_domain_resembles_the_guest(fake: FakeXen, name: str, changes: Any, settings: object) -> None:
    ContextCheck(None).start(replace(INFO, config={"xl": xl_config(name, changes)}), b"")
    assert fake.domains == [settings]
