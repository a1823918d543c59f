"""parallel_map() overlaps its calls, keeps their order, and leaves none running."""

from __future__ import annotations

import threading
from unittest.mock import Mock

import pytest

from checkpointd.util.parallel import DEPTH_MAX, parallel_map
from tests.support.harness.processes import TIMEOUT


@pytest.mark.parametrize("count", [0, 1, 2, DEPTH_MAX, 3 * DEPTH_MAX])
def test_calls_overlap_up_to_the_limit_and_results_keep_their_order(count: int) -> None:
    together, threads = threading.Barrier(min(count, DEPTH_MAX), timeout=TIMEOUT), set()

    def double(item: int) -> int:
        threads.add(threading.current_thread())
        together.wait()
        return 2 * item

    assert parallel_map(double, range(count)) == [2 * item for item in range(count)]
    assert len(threads) == min(count, DEPTH_MAX)


def test_error_is_raised_after_the_running_calls_and_no_further_call_begins() -> None:
    together, threads = threading.Barrier(DEPTH_MAX, timeout=TIMEOUT), []

    def fail(_: int) -> None:
        threads.append(threading.current_thread())
        together.wait()
        raise OSError("it is broken")

    with pytest.raises(OSError, match="it is broken"):
        parallel_map(fail, range(2 * DEPTH_MAX))
    assert len(threads) == DEPTH_MAX
    assert [each for each in threads if each.is_alive()] == [threading.current_thread()]


def test_calls_run_on_the_callers_thread_if_no_other_can_be_created(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread")))
    assert parallel_map(str, range(3)) == ["0", "1", "2"]
