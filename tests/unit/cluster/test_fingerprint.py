"""Which changes of a machine make it another host."""

from dataclasses import replace
from typing import Any

import pytest

from checkpointd.cluster.fingerprint import Fingerprint


@pytest.mark.parametrize(
    ("change", "same"),
    [
        ({"macs": ("b", "new")}, True),
        ({"system_uuid": ""}, True),
        ({"system_uuid": "other"}, False),
        ({"macs": ("c", "d")}, False),
        ({"macs": ()}, False),
        ({"state_dir": "/copy"}, False),
    ],
)
def test_fingerprint_survives_a_new_card_but_not_a_new_machine(change: dict[str, Any], *, same: bool) -> None:
    joined = Fingerprint("uuid", ("a", "b"), "/state")
    assert (joined.difference(replace(joined, **change)) is None) == same
