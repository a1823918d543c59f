"""Enforces that only events change a state machine, and that none is dropped unnoticed (docs/design/overview.md)."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Callable, Iterator

import pytest

from checkpointd.ha.standby.cluster import ClusterStandbyArbiter
from checkpointd.ha.standby.pair import PairStandbyArbiter
from checkpointd.primary.machine import PrimaryMachine
from checkpointd.primary.machine.next_epoch import NextEpoch
from checkpointd.secondary.colo.machine import SecondaryVmMachine
from checkpointd.secondary.machine import SecondaryMachine
from tests.support import ROOT

MACHINE = re.compile(r"(\b|_)(machine|arbiter|reconciler)\b")
# The methods of machines and their parts that change nothing.
QUERIES = {
    *("deadline", "status", "report", "not_ready", "may_exit", "may_need_fence", "delays_switchover", "for_guest"),
    *("admits", "refusal", "standby", "has_ended", "check_detach", "handles_crash", "completes_reboot"),
    *("problem", "recent_crashes", "last_failure", "items"),
}


def assignments(tree: ast.AST) -> Iterator[tuple[ast.expr, ast.expr]]:
    for node in ast.walk(tree):
        match node:
            case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)):
                yield from zip(targets, values, strict=False)
            case ast.Assign([target], value) | ast.NamedExpr(target, value) | ast.AnnAssign(target, _, value) if value:
                yield target, value


def changes(text: str) -> Iterator[str]:
    """Yield each call or assignment that may change a machine or one of its parts, also through a variable."""
    tree, aliases = ast.parse(text), set[str]()

    def is_in_machine(node: ast.expr) -> bool:
        match node:
            case ast.Name(name):
                return bool(MACHINE.search(name)) or name in aliases
            case ast.Attribute(value, name):
                return bool(MACHINE.search(name)) or ast.unparse(node) in aliases or is_in_machine(value)
        return isinstance(node, ast.Subscript) and is_in_machine(node.value)

    for target, value in assignments(tree):
        if is_in_machine(value):
            aliases.add(ast.unparse(target))
    for node in ast.walk(tree):
        match node:
            case ast.Call(ast.Name("setattr" | "partial"), [value, *_]) if is_in_machine(value):
                yield ast.unparse(node)
            case ast.Call(ast.Attribute(value, name)) if name not in QUERIES and is_in_machine(value):
                yield f"{name}()"
            case ast.Attribute(value, _, context) | ast.Subscript(value, _, context):
                if not isinstance(context, ast.Load) and is_in_machine(value):
                    yield ast.unparse(node)


def test_drivers_change_a_machine_only_at_its_entry_point() -> None:
    """Any other change would be missing from the crash report and from the simulation."""
    found = [
        f"{path}: {change}"
        for package in ("primary", "secondary", "checkpointd/cluster/agent")
        for source in sorted((ROOT / package).rglob("*.py"))
        if not MACHINE.search(path := str(source.relative_to(ROOT)))
        if MACHINE.search(text := source.read_text(encoding="utf-8"))
        for change in sorted(changes(text))
    ]
    assert found == [
        "primary/service.py: handle()",
        "secondary/drill/driver.py: handle()",
        "secondary/guest/colo_driver.py: handle()",
        "secondary/guest/driver.py: handle()",
        "secondary/guest/driver.py: inherit()",  # completes the construction, before the first event
        "checkpointd/cluster/agent/driver.py: completed()",  # the result of an action that step() has returned
        "checkpointd/cluster/agent/driver.py: read_completed()",  # the duration of a read of etcd
        "checkpointd/cluster/agent/driver.py: step()",
    ]


@pytest.mark.parametrize(
    "text",
    [
        "self._machine.flow.window.blocked_ns += 1",
        "machine.scheduler.early[trigger] = 0",
        "flow, now = self._machine.flow, 0; flow.counted(1, 0, now)",
        "self._scheduler = machine.scheduler; self._scheduler.share_with(())",
        "self._record.arbiter.set_fence_delay(None)",
        "flow: FlowControl = machine.flow; flow.counted(1, 0, 0)",
        "partial(machine.flow.counted, 1, 0)",
        "setattr(machine, 'reason', None)",
    ],
)
def test_planted_change_of_a_machine_is_found(text: str) -> None:
    assert list(changes(text))


@pytest.mark.parametrize(
    "dispatch",
    [
        *(PrimaryMachine._dispatch, NextEpoch.measured, SecondaryMachine._dispatch, SecondaryVmMachine.handle),
        *(PairStandbyArbiter.handle, ClusterStandbyArbiter.handle),
    ],
    ids=lambda function: function.__qualname__,
)
def test_dispatch_of_events_ends_with_assert_never(dispatch: Callable[..., object]) -> None:
    """Without it, mypy accepts a missing case."""
    assert re.search(r"case _:\s+assert_never\(event\)", inspect.getsource(dispatch))
