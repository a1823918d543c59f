"""Validates the dashboard in deploy/grafana against Grafana's published schema and the daemons' metrics."""

from __future__ import annotations

import copy
import enum
import inspect
import json
import re
import types
import typing
from collections.abc import Iterator
from typing import Any

import pytest
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.cog.plugins import register_default_plugins
from grafana_foundation_sdk.models.dashboard import Dashboard, DashboardLink, DataTransformerConfig

from checkpointd.cluster.agent.metrics import AgentMetrics
from checkpointd.daemon.metrics import PrimaryMetrics, SecondaryMetrics
from checkpointd.daemon.states import GuestState
from checkpointd.daemon.status import ColoStatus, PrimaryStatus
from checkpointd.primary.colo import problems
from checkpointd.primary.machine import PrimaryState
from checkpointd.secondary.machine import SecondaryState
from checkpointd.util.problem import Problem
from checkpointd.util.problem_codes import CODES_BY_SECTION
from deploy.runbook_html import page
from tests.support.fakes.driver import publish
from tests.support.rigs.prometheus import DEPLOY

DASHBOARD = json.loads((DEPLOY / "grafana" / "checkpointd.json").read_text())
PANELS = [panel for each in DASHBOARD["panels"] for panel in each.get("panels", [each])]  # also those inside a row
RULES = (DEPLOY / "prometheus" / "alerts.yml").read_text()
# The schema leaves these fields of an annotation to its data source.
PROMETHEUS_ANNOTATION_FIELDS = ("step", "titleFormat", "tagKeys")


def schema_errors(document: dict[str, Any]) -> list[str]:
    """List the schema violations: unknown fields, and values of the wrong type."""
    register_default_plugins()
    model = Dashboard.from_json(document)
    known = json.loads(JSONEncoder().encode(model))  # fields that are not in the schema are dropped
    return [*unknown_fields(document, known, "$"), *type_errors(model, Dashboard, "$")]


def unknown_fields(given: Any, known: Any, at: str) -> Iterator[str]:
    match given, known:
        case dict(), dict():
            for key, value in given.items():
                if key in known:
                    yield from unknown_fields(value, known[key], f"{at}.{key}")
                elif not (at.startswith("$.annotations") and key in PROMETHEUS_ANNOTATION_FIELDS):
                    yield f"{at}.{key}: no such field"
        case list(), list():
            for index, (one, other) in enumerate(zip(given, known, strict=True)):
                yield from unknown_fields(one, other, f"{at}[{index}]")
        case _ if given != known:
            yield f"{at}: {given!r} is decoded as {known!r}"


def type_errors(value: Any, kind: Any, at: str) -> Iterator[str]:
    """Yield the parts of `value` that do not match `kind`, a class or an annotation."""
    arguments = typing.get_args(kind)
    if kind in (object, typing.Any):  # panel-specific options, which have their own annotations
        kind = type(value)
    if kind in (DataTransformerConfig, DashboardLink) and isinstance(
        value, dict
    ):  # Panel.from_json() does not decode these
        value = kind.from_json(value)
    match typing.get_origin(kind) or kind:
        case typing.Union | types.UnionType:
            tried = [list(type_errors(value, one, at)) for one in arguments]
            yield from min(tried, key=len)
        case typing.Literal:
            if value not in arguments:
                yield f"{at}: {value!r} is not one of {arguments}"
        case origin if origin in (list, dict):
            if not isinstance(value, origin):
                yield f"{at}: {value!r} is not a {origin.__name__}"
                return
            for key, item in value.items() if isinstance(value, dict) else enumerate(value):
                yield from type_errors(item, arguments[-1] if arguments else object, f"{at}[{key}]")
        case origin if issubclass(origin, enum.Enum):
            if value not in list(origin):
                yield f"{at}: {value!r} is not one of {[str(one.value) for one in origin]}"
        case origin:
            number = origin is float and type(value) is int
            if not number and (not isinstance(value, origin) or (type(value) is bool and origin is not bool)):
                yield f"{at}: {value!r} is not a {origin.__name__}"
            elif hasattr(value, "to_json"):
                for name, hint in typing.get_type_hints(type(value)).items():
                    yield from type_errors(getattr(value, name), hint, f"{at}.{name}")


def test_dashboard_matches_grafana_schema() -> None:
    assert schema_errors(DASHBOARD) == []


@pytest.mark.parametrize(
    ("path", "value"),
    [
        (("panels", 0, "gridPos", "w"), "wide"),
        (("panels", 0, "titel"), "a typo"),
        (("panels", 0, "options", "colorMode"), "loud"),
        (("panels", 8, "options", "showValue"), "sometimes"),
        (("panels", 11, "fieldConfig", "defaults", "custom", "lineWidth"), "2"),
        (("panels", 11, "targets", 0, "legend"), "not a field of a Prometheus query"),
        (("panels", 11, "targets", 0, "instant"), 1),
        (("templating", "list", 1, "type"), "question"),
        (("refresh",), True),
    ],
)
def test_schema_check_with_invalid_field_reports_error(path: tuple[str | int, ...], value: object) -> None:
    document = copy.deepcopy(DASHBOARD)
    place: Any = document
    for key in path[:-1]:
        place = place[key]
    place[path[-1]] = value
    assert schema_errors(document)


def test_panels_do_not_overlap() -> None:
    taken: dict[tuple[int, int], str] = {}
    for panel in PANELS:
        x, y, w, h = (panel["gridPos"][side] for side in "xywh")
        assert x + w <= 24
        for cell in ((column, row) for column in range(x, x + w) for row in range(y, y + h)):
            assert taken.setdefault(cell, panel["title"]) == panel["title"]
    assert len({panel["id"] for panel in PANELS}) == len(PANELS)


def test_prometheus_console_supports_every_panel_unit() -> None:
    console = (DEPLOY / "prometheus" / "consoles" / "checkpointd.html").read_text()
    known = {*re.findall(r"^  (\w+): \[\[", console, re.MULTILINE), *re.findall(r'unit === "(\w+)"', console)}
    used = set(re.findall(r'"unit"(?:, "value")?: "(\w+)"', json.dumps(DASHBOARD)))
    assert {"s", "dtdhms"} <= used <= known


def test_runbook_links_have_their_anchors() -> None:
    anchors = set(re.findall(r' id="(.*?)"', page()))
    linked = set(re.findall(r'\${runbook:raw}#([\w-]+)"', json.dumps(DASHBOARD)))
    in_tables = {*re.findall(r"- alert: (\w+)", RULES), *(code for each in CODES_BY_SECTION.values() for code in each)}
    assert linked
    assert linked | in_tables <= anchors


def test_every_guest_state_has_the_same_number_in_rules_and_panels() -> None:
    numbers = dict(re.findall(r'([\d.]+) \* checkpointd:guest_report{state="(\w+)"', RULES))
    assert list(dict.fromkeys(numbers.values())) == list(GuestState)
    for title in ("Guests", "Guest history"):
        (panel,) = (each for each in PANELS if each["title"] == title)
        assert numbers.items() <= set(re.findall(r'"([\d.]+)": {"text": "(?:only )?(\w+)"', json.dumps(panel)))


def test_panel_queries_use_existing_series_and_states() -> None:
    secondary = SecondaryMetrics(list(SecondaryState))
    secondary.domain("uuid")
    known = set()
    for metrics in (PrimaryMetrics("kv", "uuid", list(PrimaryState)), secondary, AgentMetrics()):
        for family in metrics.registry.collect():  # a family has no samples until its label values occur
            known |= {family.name, f"{family.name}_total", *(sample.name for sample in family.samples)}
    states = {str(state) for state in (*PrimaryState, *SecondaryState)}
    for panel in (*PANELS, {"title": "annotations", "targets": DASHBOARD["annotations"]["list"]}):
        for target in panel["targets"]:
            text = target["expr"]
            named = set(re.findall(r"\bcheckpointd_\w+", text))
            recorded = set(re.findall(r"\bcheckpointd:\w+", text))
            assert named or recorded
            assert recorded <= set(re.findall(r"- record: (.+)", RULES)), panel["title"]
            assert named <= known | {"checkpointd_state"}, panel["title"]
            for pattern in re.findall(r'checkpointd_state=~"(.*?)"', text):
                assert set(pattern.split("|")) <= states


def test_colo_panels_and_alerts_select_label_values_that_the_daemons_export() -> None:
    primary, secondary = PrimaryMetrics("kv", "uuid", list(PrimaryState)), SecondaryMetrics(list(SecondaryState))
    secondary.domain("uuid")
    exported = set()
    for code in re.findall(r'"(colo-[a-z-]+)"', inspect.getsource(problems)):
        publish(
            primary,
            PrimaryStatus(
                uuid="uuid", state=PrimaryState.PROTECTED, since=0, colo=ColoStatus(reason=Problem(code, ""))
            ),
        )
        for family in (*primary.registry.collect(), *secondary.registry.collect()):
            exported |= {(sample.name, *label) for sample in family.samples for label in sample.labels.items()}
    queries = [target["expr"] for panel in PANELS for target in panel["targets"]]
    text = " ".join([*queries, RULES])
    selected = {
        (name, label, value)
        for name, matchers in re.findall(r"(checkpointd_(?:colo|secondary_vm)_\w+){(.*?)}", text)
        for label, values in re.findall(r'(\w+)=~?"([^"$]+)"', matchers)
        for value in values.split("|")
    }
    assert selected
    assert selected <= exported
