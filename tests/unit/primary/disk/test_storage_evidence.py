"""The evidence about a running guest's volumes after an I/O error."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from checkpointd.primary.disk import monitor
from checkpointd.util.fitness import OK, Evidence
from checkpointd.util.problem import Problem

ERROR = Problem("volume-error", "The volume has returned an error.")
SECOND = 1_000_000_000


@pytest.mark.parametrize("retries", [False, True])
@pytest.mark.parametrize("probed", [OK, Evidence.of(ERROR)], ids=["works", "fails"])
def test_recorded_error_does_not_hide_that_the_storage_works_again(
    monkeypatch: pytest.MonkeyPatch, retries: bool, probed: Evidence
) -> None:
    monkeypatch.setattr(monitor, "Probe", Mock(return_value=Mock(evidence=lambda: probed)))
    clock = Mock(return_value=100 * SECOND)
    storage = monitor.StorageMonitor(
        Mock(stall=lambda: None, io_error=lambda: ERROR, retries_errors=retries), {}, clock
    )
    failed = []
    for seconds in (100, 114, 115):
        clock.return_value = seconds * SECOND
        storage.observe()
        failed.append(storage.evidence().failed)
    assert failed == [True, True, retries or probed.failed]
    assert storage.has_error
