"""Which changes of a machine make it another host."""

from dataclasses import replace
from typing import Any

import pytest

from checkpointd.ha.fingerprint import Fingerprint


@pytest.mark.parametrize(
    ("change", "same"),
    [
        ({"macs": ("b", "new")}, True),
        ({"system_uuid": ""}, True),
        ({"system_uuid": "other"}, False),
        ({"macs": ("c", "d")}, True),
        ({"system_uuid": "", "macs": ()}, False),
        ({"state_dir": "/copy"}, False),
    ],
)
def test_fingerprint_survives_a_new_card_but_not_a_new_machine(change: dict[str, Any], *, same: bool) -> None:
    joined = Fingerprint("uuid", ("a", "b"), "/state")
    assert (joined.difference(replace(joined, **change)) is None) == same


@pytest.mark.parametrize("system_uuid", ["", "03000200-0400-0500-0006-000700080009"])
def test_board_without_a_unique_uuid_needs_one_of_its_cards(system_uuid: str) -> None:
    joined = Fingerprint(system_uuid, ("a", "b"), "/state")
    assert joined.difference(replace(joined, macs=("b", "c"))) is None
    assert joined.difference(replace(joined, macs=("c", "d")))
