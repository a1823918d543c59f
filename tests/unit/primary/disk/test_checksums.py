"""The comparer repeats a request that is lost, and none that waits for a slow volume."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from checkpointd.native import DIGEST_SIZE
from checkpointd.primary.disk import checksums
from checkpointd.primary.disk.resync import REQUESTS_MAX
from checkpointd.wire.messages import RegionsReply, RegionsRequest


@pytest.mark.parametrize("lost", [0, 1])
def test_request_is_repeated_only_if_no_earlier_one_is_answered(lost: int) -> None:
    sent: list[RegionsRequest] = []
    clock, jobs = Mock(return_value=0), Mock()
    comparer = checksums.RegionComparer(Mock(), sent.append, jobs, clock)  # type: ignore[arg-type]
    for region in range(REQUESTS_MAX):
        comparer.compare(0, region, 1, Mock())
    for request in sent[lost:]:
        clock.return_value += round(0.9e9 * checksums.REQUEST_TIMEOUT)
        comparer.tick()
        comparer.on_remote(RegionsReply(request.number, 0, bytes(DIGEST_SIZE)), Mock())
    assert jobs.submit.call_count == REQUESTS_MAX - lost
    assert {request.first for request in sent[REQUESTS_MAX:]} == set(range(lost))
