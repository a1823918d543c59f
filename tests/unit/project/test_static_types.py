"""The properties of the product that only mypy can verify. It checks no other file of the tests."""

from __future__ import annotations

from checkpointd.hypervisor import factory
from checkpointd.hypervisor.base import Backend
from checkpointd.hypervisor.embedded import backend as embedded
from checkpointd.hypervisor.xen import backend as xen
from checkpointd.util import codec
from checkpointd.util.problem import Problem


def test_each_backend_implements_the_protocol() -> None:
    """The factory loads them by name, so this is where mypy compares them with the protocol."""
    backends: dict[str, Backend] = {"xen": xen, "embedded": embedded}
    assert backends == {name: factory.choose_backend(name) for name in factory.BACKENDS}


def test_unlisted_code_fails_the_type_check_and_is_accepted_from_a_peer() -> None:
    problem = Problem("of-a-later-release", "Text.")  # type: ignore[arg-type] # mypy also reports an unused ignore
    assert codec.loads(Problem, codec.dumps(problem)) == problem
