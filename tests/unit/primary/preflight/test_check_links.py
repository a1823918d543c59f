"""`check` with a secondary that has several addresses."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock, patch

import pytest

from checkpointd.primary.preflight import client
from checkpointd.primary.preflight.facts import PeerFacts
from checkpointd.util.errors import WireError
from checkpointd.util.problem import Problem
from checkpointd.wire.sockets import Endpoint

GOOD = PeerFacts(Mock(fence="ready"), 0)
NO_BULK = replace(GOOD, bulk_problem=Problem("bulk-port-unreachable", "It is closed."))


def query(*results: PeerFacts | WireError) -> PeerFacts:
    with patch.object(client, "_query_link", side_effect=results) as link:
        facts = client.query_secondary(Mock(), Endpoint("10.0.0.2", b"", 1, 2, ("fd00::2",)), Mock(), Mock())
    assert [str(call.args[1]) for call in link.call_args_list] == ["10.0.0.2:1:2", "[fd00::2]:1:2"]
    return facts


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    ("other", "codes"),
    [
        (replace(GOOD), []),
        (WireError("No reply."), ["link-down"]),
        (NO_BULK, ["bulk-port-unreachable"]),
        (PeerFacts(Mock(fence="unavailable"), 0), ["no-fence"]),
    ],
)
def test_fault_of_either_link_is_reported(other: PeerFacts | WireError, codes: list[str], order: int) -> None:
    facts = query(*(GOOD, other)[::order])
    assert (facts.bulk_problem, [each.code for each in facts.link_problems]) == (None, codes)


def test_failure_of_all_links_raises_the_error_of_the_first() -> None:
    with pytest.raises(WireError, match="first"):
        query(WireError("first"), WireError("second"))
