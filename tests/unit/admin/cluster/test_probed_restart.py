"""The probe of `protect --restart`, between the command and the handlers of the guest's agent."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.admin.cluster import probed_restart
from checkpointd.cluster.agent.handlers import BlockingHandlers
from checkpointd.daemon import dispatch
from checkpointd.ha import requests
from checkpointd.util.errors import ClusterError, HypervisorError, UsageError
from tests.support.harness.processes import until

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
CONVERT = requests.Convert(requests.PlanConversion(UUID, (), virtio=False), ("a change",), 1)


class Agent:
    """The handlers of an agent whose restart is the function `convert`, with the client that calls them."""

    def __init__(self, convert: Callable[..., str], *unknown: type) -> None:
        handlers = BlockingHandlers(Mock(), Mock(requests=Mock(convert=convert)), lambda: Mock(hosts={})).handlers()
        known = {kind: handler for kind, handler in handlers.items() if kind not in unknown}
        self._dispatcher = dispatch.Dispatcher(known, ClusterError)
        self.received: list[bytes] = []
        self.output = Mock()

    def call(self, _: object, request: dispatch.Request[Any]) -> Any:
        self.received.append(message := dispatch.encode(request))
        return dispatch.decode_reply(request, self._dispatcher.execute(self._dispatcher.decode(message)))

    def restart(self, probe: str) -> str:
        return probed_restart.convert(Mock(call=self.call), Mock(), CONVERT, probe, self.output)


@pytest.fixture(autouse=True)
def fast_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probed_restart, "POLL", 0.001)


def test_probe_begins_with_the_new_domain_and_is_in_no_request(tmp_path: Path) -> None:
    def convert(_request: object, _cpus: object, has_passed: Callable[[], bool]) -> str:
        until(lambda: len(agent.received) > 5, "reports during the shutdown")
        assert not (tmp_path / "probed").exists()
        until(has_passed, "the probe")
        return "web.cfg.orig"

    agent = Agent(convert)
    assert agent.restart(f"touch {tmp_path}/probed") == "web.cfg.orig"
    assert not [each for each in agent.received if b"touch" in each]


def test_failing_probe_is_repeated_and_its_output_is_shown(tmp_path: Path) -> None:
    def convert(_request: object, _cpus: object, has_passed: Callable[[], bool]) -> str:
        until(lambda: has_passed() or attempts.stat().st_size > 2, "three attempts")
        raise HypervisorError(f"passed: {has_passed()}")

    (attempts := tmp_path / "attempts").touch()
    with pytest.raises(HypervisorError, match="passed: False"):
        (agent := Agent(convert)).restart(f"echo >>{attempts}; echo refused; exit 7")
    assert [each.args[0] for each in agent.output.line.mock_calls] == ["probe: refused", "probe: Its exit code is 7."]


def test_agent_without_probes_does_not_restart_the_guest() -> None:
    agent = Agent(convert := Mock(), requests.ConvertWithProbe, requests.ReportProbe)
    with pytest.raises(UsageError, match="Unknown request"):
        agent.restart("true")
    convert.assert_not_called()
