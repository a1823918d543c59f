"""Every short timeout of the product is lengthened in tests, or has a reason not to be."""

from __future__ import annotations

import re

import pytest

from checkpointd.daemon import control, dispatch
from checkpointd.ha import requests
from checkpointd.hypervisor.embedded import incoming
from tests.support import ROOT
from tests.support.harness.clock import FIXED_TIMEOUTS
from tests.support.harness.timeouts import ALL, LONG, expiring

SHORT = 30.0  # s; a machine that delays a process for longer also exceeds the limits of the tests
DEFINITION = re.compile(r"^(\w*(?:TIMEOUT|GRACE|PATIENCE))(?:: Final)? = (\S+)", re.MULTILINE)
UNCHANGED = {
    "cluster.agent.member_probe.TIMEOUT": "always expires for a member that is cut off; the probe is repeated",
    "ha.takeover.RETRY_GRACE": "a delay, which always passes",
    "devices.block.nbd_device.TIMEOUT": "the kernel applies it, and the tests have a fake",
    "devices.block.capture.nbd_machine.STOPPED_TIMEOUT": "runs only while the server is stopped by a signal",
    "devices.block.capture.nbd_server.EXIT_TIMEOUT": "the server is then killed, with the same result",
    "hypervisor.embedded.host.DRAIN_TIMEOUT": "always expires if output is buffered; clients repeat their requests",
    "hypervisor.xen.toolstack.last_domain.RECREATE_TIMEOUT": "its tests pass a clock",
    "hypervisor.xen.recovery.cleanup.PAUSED_EMULATOR_TIMEOUT": "the supervisor continues the request",
    "hypervisor.xen.recovery.supervisor.EMULATOR_TIMEOUT": "the next attempt continues the request",
    "hypervisor.xen.toolstack.lifecycle.MONITOR_TIMEOUT": "its tests pass a clock",
    "hypervisor.xen.toolstack.requirements.OVS_TIMEOUT": "ovs-vsctl applies it, and the tests have a fake",
    "primary.disk.checksums.REQUEST_TIMEOUT": "the request is repeated",
    "primary.service.FLUSH_TIMEOUT": "always expires if the stop has discarded an epoch; the next resync is larger",
    "primary.watchdog.EXIT_GRACE": "a delay, which always passes",
    "secondary.service.MIN_TICKS_PER_TIMEOUT": "a count",
    "wire.learner_client.CONNECT_TIMEOUT": "the next session connects again",
}


def test_every_short_timeout_is_classified() -> None:
    defined = {
        ".".join((*path.relative_to(ROOT).with_suffix("").parts, constant)).removeprefix("checkpointd."): value
        for pattern in ("checkpointd/**/*.py", "primary/**/*.py", "secondary/**/*.py", "deploy/demos/kv.py")
        for path in ROOT.glob(pattern)
        for constant, value in DEFINITION.findall(path.read_text(encoding="utf-8"))
    }
    short = {name for name, value in defined.items() if value[0].isdigit() and float(value) < SHORT}
    listed = {*ALL, *UNCHANGED}
    on_a_clock = {name.removeprefix("checkpointd.") for name in FIXED_TIMEOUTS}
    assert short - listed - on_a_clock == set(), "add these to LENGTHENED"
    assert listed - defined.keys() == set(), "these no longer exist"


def test_class_attribute_and_derived_constant_are_lengthened() -> None:
    assert requests.Status.timeout == LONG
    assert incoming.START_TIMEOUT > LONG


@pytest.mark.expiring("daemon.dispatch.TIMEOUT")
def test_expiring_shortens_only_the_named_timeout_until_its_end() -> None:
    with expiring("daemon.control.REQUEST_TIMEOUT", after=0.25):
        assert (dispatch.TIMEOUT, control.REQUEST_TIMEOUT) == (5.0, 0.25)
    assert (dispatch.TIMEOUT, control.REQUEST_TIMEOUT) == (5.0, LONG)
