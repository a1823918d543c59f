"""Linux under disk and network load is failed over from light epochs, in QEMU without Xen.

The release's run has 1,000 failovers: `--count 1000 --minutes 50`.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from statistics import median_low

import pytest

from tests.campaign.runs import Run
from tests.support.chaos.light_failovers.engine import QUEUES
from tests.support.chaos.light_failovers.guest import Guest
from tests.support.chaos.light_failovers.machine import QemuExitedError, unsupported_reason
from tests.support.docs.tables import table
from tests.support.harness.prerequisites import skip_if
from tests.support.lab.paths import LabError

pytestmark = pytest.mark.campaign


@pytest.fixture(autouse=True)
def _require_qemu() -> None:
    skip_if(unsupported_reason())


@pytest.fixture
def guest(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Guest]:
    with Guest(tmp_path_factory.mktemp("l"), seed=1) as running:
        yield running


def distribution(name: str, values: Sequence[int]) -> list[str]:
    ordered = sorted(values)
    points = ordered[0], median_low(ordered), ordered[len(ordered) * 9 // 10], ordered[-1]
    return [name, *(f"{point:,}" for point in points)]


def test_failovers_from_light_epochs_lose_no_commit_or_connection(tmp_path_factory: pytest.TempPathFactory) -> None:
    with Run("light-epochs") as run, Guest(tmp_path_factory.mktemp("l"), run.options.seed) as guest:
        ages, moves = [], []
        for number in run.rounds(itertools.islice(itertools.count(1), run.options.count or None)):
            checkpoint = guest.kill_in_light_epoch()
            differing = guest.engine.audit(checkpoint.predicted, checkpoint.present)
            run.record(number, [] if differing is None else [f"the prediction of {differing} was wrong"])
            guest.fail_over(checkpoint.predicted, checkpoint.present)
            ages.append(checkpoint.age)
            moves.append(checkpoint.moved)
            run.counts["Failovers"].update(
                {"in all": 1, "with requests in flight at the suspend": int(checkpoint.had_requests)}
            )
        guest.verify()
        run.require_count(len(ages))

        epochs = guest.engine.epochs.status()
        run.counts["Checked"].update(guest.replies() | {"audits in full epochs": epochs.audits})
        run.counts["Other epochs"].update({"light": epochs.light, "full": sum(epochs.full.values())})
        run.counts["Causes of full epochs"].update({cause: count for cause, count in epochs.full.items() if count})
        rows = [distribution("light epochs", ages)]
        rows += [distribution(f"buffers of the {queue} queue", [each[queue] for each in moves]) for queue in QUEUES]
        run.details = table(["from the base state to a failover", "least", "median", "90th percentile", "most"], rows)
        assert epochs.full["other-access"] + epochs.full["serial-port"], "the interposer has not seen any access"


def test_failover_with_stale_indexes_fails_the_audit_and_is_rejected(guest: Guest) -> None:
    checkpoint = guest.kill_in_light_epoch()
    assert guest.engine.audit(checkpoint.predicted, checkpoint.present) is None
    assert guest.engine.audit(checkpoint.base, checkpoint.present) == "virtio-scsi"
    with pytest.raises(QemuExitedError, match="last_avail_idx"):
        guest.fail_over(checkpoint.base, checkpoint.present)


def test_failover_with_a_stale_disk_is_detected(guest: Guest) -> None:
    checkpoint = guest.kill_in_light_epoch()
    earlier_disk = guest.disk.read_bytes()
    guest.fail_over(checkpoint.predicted, checkpoint.present)
    checkpoint = guest.kill_in_light_epoch()
    guest.disk.write_bytes(earlier_disk)
    guest.fail_over(checkpoint.predicted, checkpoint.present)
    with pytest.raises((AssertionError, LabError), match=r"lost write|lost commits|e2fsck -fn"):
        guest.verify()
