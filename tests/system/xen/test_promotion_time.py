"""Runs inside/promotion_time.py on host a, in virtual time."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.support.lab.inside import run_inside
from tests.support.lab.machine import HostConfig, Machine


@pytest.mark.one_host
@pytest.mark.host_configs(a=HostConfig(memory=6144, virtual_time=True))
def test_promotion_time_is_recorded(hosts: dict[str, Machine], record_property: Callable[[str, object], None]) -> None:
    run_inside(hosts["a"], record_property, "tests/system/xen/inside/promotion_time.py")
