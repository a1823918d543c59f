"""Bounds the messages, threads and Python calls of a small epoch and of an idle second (docs/design/testing.md).

The bounds are about 10 % above the counts. Raise one only for work that cannot run less often.
"""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import CodeType

import pytest

from checkpointd.daemon.status_snapshot import StatusSnapshot
from checkpointd.util.wake import Wake
from checkpointd.wire.sockets import send_message
from tests.support.harness.processes import until
from tests.support.measurement.call_counts import OS_CALL, Calls, counting_calls, top_callers
from tests.support.rigs.pair import MS, pair_in
from tests.support.rigs.small_epochs import DISK, checkpoints_only_for_output, small_epochs

# Calls by thread. `engine` is the primary's epoch loop, and `secondary` is the server thread. A spurious wake-up of
# the bulk socket adds 48 to the engine's.
EPOCH = {"engine": 720, "secondary": 400}
EPOCH_WITH_DISK = {"engine": 805, "secondary": 635, "replica": 115}  # the last one writes the journal
EPOCH_OS_CALLS = {"engine": 2, "secondary": 0}  # each costs far more than a Python call, and may block
EPOCH_WITH_DISK_OS_CALLS = {"engine": 2, "secondary": 1, "replica": 8}
OTHERS = "all other threads"
IDLE_SECOND = {"engine": 7300, "control-link": 3100, "secondary": 8200, OTHERS: 1100}

HEARTBEATS = 20  # in a second, by default
IDLE_MESSAGES = 2 * HEARTBEATS + 6  # with their replies, and the disk scrub
# These wake in real time, whatever an epoch does. Their calls count toward the idle second, and their messages always.
TIMERS = {"control-link", "overhead", "state-directory", "storage", "watchdog"}
# A delayed thread carries its work into the next sample. So a busy machine spoils some samples, and a regression all.
EPOCH_SAMPLES, IDLE_SAMPLES = 100, 15
EPOCHS_IN_A_ROW = 3  # so that work in every second epoch counts, and no sample passes by leaving work to the next


def calls_of(function: CodeType, calls: Calls) -> Calls:
    return Counter({key: count for key, count in calls.items() if key[0] is function})


def messages(calls: Calls) -> int:
    return calls_of(send_message.__code__, calls).total()


def excess_calls(sample: Mapping[str, Calls], bounds: Mapping[str, int], per: float = 1) -> Iterator[str]:
    for thread, calls in sample.items():
        if (count := calls.total() / per) > (bound := bounds.get(thread, 0)):
            yield f"{thread}: {count:.0f} calls exceed the bound of {bound}. Callers:\n{top_callers(calls, per)}"


@pytest.mark.parametrize("disk", [False, True], ids=["memory", "disk"])
def test_small_epoch_takes_one_message_on_each_host_and_a_second_thread_only_for_the_journal(
    tmp_path: Path, disk: bool
) -> None:
    bounds, passed, failures = EPOCH_WITH_DISK if disk else EPOCH, 0, list[str]()
    os_calls, wakes = (EPOCH_WITH_DISK_OS_CALLS, {"replica": 1}) if disk else (EPOCH_OS_CALLS, {})
    with counting_calls() as counter, pair_in(tmp_path) as pair, small_epochs(pair, disk=disk) as run_epoch:
        for _ in range(EPOCH_SAMPLES):
            run_epoch()
            sample = {re.sub("^replica-.*", "replica", thread): calls for thread, calls in counter.take().items()}
            problems = [*excess_calls({thread: sample[thread] for thread in sample.keys() - TIMERS}, bounds)]
            # A wake-up would move work to one of TIMERS, where it is not counted.
            for function, limits in (OS_CALL, os_calls), (Wake.set.__code__, wakes):
                found = {thread: calls_of(function, sample[thread]) for thread in sample.keys() - TIMERS}
                problems += excess_calls(found, limits)
            sent = {thread: messages(calls) for thread, calls in sample.items() if messages(calls)}
            if sent != {"engine": 1, "secondary": 1}:
                problems.append(f"The messages by thread are {sent}.")
            if any(function is StatusSnapshot.__init__.__code__ for calls in sample.values() for function, _ in calls):
                problems.append("A status was published, which costs far more than its few calls.")
            passed, failures = (0, problems) if problems else (passed + 1, failures)
            if passed == EPOCHS_IN_A_ROW:
                return
    pytest.fail("\n".join(failures), pytrace=False)


@pytest.mark.slow
def test_idle_second_has_few_calls_and_messages(tmp_path: Path) -> None:
    """The periodic work of a guest with a disk, without its checkpoints. A slow machine only does less of it."""
    with counting_calls() as counter, pair_in(tmp_path) as pair:
        _, _, engine = pair.protected(disk=DISK, interval=None, heartbeat=1000 * MS // HEARTBEATS)

        def wait_for_heartbeats() -> None:
            session = engine.service._control._session
            wanted = session._replies + HEARTBEATS
            until(lambda: session._replies >= wanted, "a second of heartbeats")

        with checkpoints_only_for_output(engine):
            for _ in range(IDLE_SAMPLES):
                start = time.monotonic()
                counter.clear()
                wait_for_heartbeats()
                sample, seconds = counter.take(), counter.taken_at - start
                sample = {thread: calls - calls_of(OS_CALL, calls) for thread, calls in sample.items()}
                sample[OTHERS] = sum((sample.pop(name) for name in sample.keys() - IDLE_SECOND.keys()), Counter())
                problems = [*excess_calls(sample, IDLE_SECOND, seconds)]
                if (sent := sum(map(messages, sample.values())) / seconds) > IDLE_MESSAGES:
                    problems.append(f"{sent:.0f} messages exceed the bound of {IDLE_MESSAGES}.")
                if not problems:
                    return
    pytest.fail("\n".join(problems), pytrace=False)
