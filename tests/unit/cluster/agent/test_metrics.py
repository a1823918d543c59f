"""The agent merges the metrics of all daemons on a host."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

from prometheus_client.parser import text_string_to_metric_families

from checkpointd.cluster.agent.metrics import AgentMetrics, joined, metrics_of_host
from checkpointd.daemon.control import ControlServer
from checkpointd.daemon.metrics import PrimaryMetrics, SecondaryMetrics
from checkpointd.daemon.registry import Registration
from checkpointd.daemon.states import PrimaryState
from checkpointd.ha import requests

STATES = (PrimaryState.CONNECTING, PrimaryState.PROTECTED)


def texts() -> list[str]:
    """Return the metrics of two primaries, and of a secondary for one of their guests."""
    standby = SecondaryMetrics(STATES)
    standby.name("a", "shop\u2028x")  # a break to str.splitlines()
    standby.domain("a")
    engines = [PrimaryMetrics("shop\u2028x", "a", STATES), PrimaryMetrics("mail", "b", STATES)]
    return [metrics.text() for metrics in (*engines, standby)]


def test_joined_has_no_duplicate_family_or_series() -> None:
    families = list(text_string_to_metric_families(joined(texts())))
    names = [family.name for family in families]
    assert len(set(names)) == len(names)
    series = [(s.name, *sorted(s.labels.items())) for family in families for s in family.samples]
    assert len(set(series)) == len(series)


def test_joined_keeps_every_sample() -> None:
    def samples(text: str) -> set[str]:
        return {line for line in text.split("\n") if line and not line.startswith("#")}

    wanted = set().union(*map(samples, texts()))
    names = {line.rpartition(" ")[0] for line in wanted}
    assert {line.rpartition(" ")[0] for line in samples(joined(texts()))} == names


def test_joined_duplicate_sample_keeps_the_first() -> None:
    say = "# HELP x X.\n# TYPE x gauge\nx {}\n".format
    assert joined([say(1), say(2)]) == say(1)


def test_unresponsive_daemon_is_reported_down_and_others_are_served(tmp_path: Path) -> None:
    def daemon(role: str, ident: str, metrics: Callable[[], str]) -> None:
        server = stack.enter_context(ControlServer(tmp_path, f"{role}-{ident}", {requests.Metrics: metrics}))
        entry = Registration(tmp_path, role, ident, domid=None, http=None, control_socket=str(server.path))
        stack.enter_context(entry)

    own = AgentMetrics()
    with ExitStack() as stack:
        daemon("primary", "4", PrimaryMetrics("mail", "b", STATES).text)
        daemon("secondary", "10946", Mock(side_effect=ValueError))
        text = metrics_of_host(tmp_path, own)
    assert 'checkpointd_daemon_up{id="4",role="primary"} 1.0' in text
    assert 'checkpointd_daemon_up{id="10946",role="secondary"} 0.0' in text
    assert 'checkpointd_interval_seconds{domain="mail",role="primary",uuid="b"}' in text
    assert "checkpointd_daemon_up{" not in metrics_of_host(tmp_path, own)
