"""Random fault schedules on the model of a cluster (docs/design/cluster.md). A failure prints its seed and trace."""

from __future__ import annotations

import pytest

from checkpointd.ha.cluster_record import Cause
from tests.support.cluster_model.faults import explore


def test_random_faults_lose_no_write_and_end_protected() -> None:
    causes = {record.cause for seed in range(60) for record in explore(seed).etcd.history}
    assert causes == set(Cause) - {Cause.FORCED}


@pytest.mark.campaign
@pytest.mark.parametrize("first", range(1000, 11_000, 250))
def test_many_random_faults_lose_no_write_and_end_protected(first: int) -> None:
    for seed in range(first, first + 250):
        explore(seed)
