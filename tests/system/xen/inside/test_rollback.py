"""In dom0: a running domain is rolled back in place to the checkpoints of another one (docs/design/rollback.md).

The environment variable ROLLBACKS sets the number of rollbacks, and SEED their order.
"""

from __future__ import annotations

import errno
import logging
import os
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

from checkpointd.hypervisor.xen.colo.backends import Backends
from checkpointd.hypervisor.xen.colo.memory import DomainMemory
from checkpointd.hypervisor.xen.colo.store_ring import StoreConnection
from checkpointd.hypervisor.xen.core import versions
from checkpointd.hypervisor.xen.core.lib import lib, open_libs
from checkpointd.hypervisor.xen.shell.loader import ContextLoader, end_loading
from checkpointd.native import Bitmap
from tests.support.lab.guests import MEMORY
from tests.support.rigs.bare_engine import LIMIT, MIB, PAGE, Engine
from tests.support.rigs.rollback import GuestFailedError, PrimaryVm, SecondaryVm, WrongMemoryError, run

Record = Callable[[str, object], None]

log = logging.getLogger(__name__)

LESS = MEMORY - 16  # MiB after ballooning
RECONNECTING = 2.5  # s after the unpause in which an emulated guest reconnects its devices
PLANTED_ROUNDS = 20  # at most; every omitted step has failed within far fewer
PLANTED_PATIENCE = 30.0  # s after which a guest counts as hung; a healthy one responds within a few


# ---------------------------------------------------------------- what precedes a rollback


def busy(vm: SecondaryVm, rng: random.Random) -> None:
    vm.primary.checkpoint()


def idle(vm: SecondaryVm, rng: random.Random) -> None:
    vm.primary.checkpoint()
    vm.pause_when_idle()


def disk_stalls(vm: SecondaryVm, rng: random.Random) -> None:
    vm.primary.checkpoint()
    vm.stall_disk()


def reconnecting(vm: SecondaryVm, rng: random.Random) -> None:
    vm.primary.checkpoint()
    vm.roll_back()
    time.sleep(rng.uniform(0, RECONNECTING))


def primary_balloons(vm: SecondaryVm, rng: random.Random) -> None:
    primary = vm.primary
    size = LESS if primary.info.tot_pages > (LESS + 1) * MIB // PAGE else MEMORY
    primary.checkpoint(lambda: primary.balloon_to(size))


def secondary_balloons(vm: SecondaryVm, rng: random.Random) -> None:
    vm.balloon_out(8)
    vm.primary.checkpoint()


Situation = Callable[[SecondaryVm, random.Random], None]
# Seven rollbacks with every special situation, one of them after the primary VM has ballooned in.
FIRST: list[Situation] = [primary_balloons, reconnecting, primary_balloons, idle, secondary_balloons, disk_stalls]
# The later ones, shuffled. The primary VM balloons rarely, because a full sync follows.
CYCLE: list[Situation] = [primary_balloons, *[secondary_balloons, disk_stalls] * 2, *[busy, idle, reconnecting] * 6]


def roll_back_and_check(vm: SecondaryVm, what: str) -> None:
    began = time.monotonic()
    vm.roll_back()
    unpaused = time.monotonic()
    vm.wait_for_response()
    responded = time.monotonic()
    vm.wait_for_reports()
    log.info(
        "%d. %s: compared after %.1f s, response %.1f s later",
        vm.rollbacks,
        what,
        unpaused - began,
        responded - unpaused,
    )


# ---------------------------------------------------------------- tests

Omit = Callable[..., None]


@pytest.fixture
def omit(vm: SecondaryVm, monkeypatch: pytest.MonkeyPatch) -> Omit:
    """A function that replaces methods of the rollback, and repeats a situation until a check fails."""

    def repeat(situation: Situation, *replaced: tuple[type, str, Any]) -> None:
        monkeypatch.setattr(DomainMemory, "audit", lambda *_: [])  # it could find a wrong page before the test does
        for owner, name, method in replaced:
            monkeypatch.setattr(owner, name, method)
        vm.patience, vm.rollbacks = PLANTED_PATIENCE, 0
        try:
            for _ in range(PLANTED_ROUNDS):
                situation(vm, random.Random(0))
                roll_back_and_check(vm, situation.__name__)
        except AssertionError as error:
            log.info("after %d rollbacks with a replaced %s: %s", vm.rollbacks, replaced[0][1], error)
            raise

    return repeat


class TestWithDisk:
    @pytest.fixture(scope="class")
    def primary(self, tmp_path_factory: pytest.TempPathFactory) -> Iterator[PrimaryVm]:
        with ExitStack() as undo:
            yield PrimaryVm(undo, tmp_path_factory.mktemp("primary"))

    @pytest.fixture(scope="class")
    def shell(self, primary: PrimaryVm, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecondaryVm]:
        with ExitStack() as undo:
            yield SecondaryVm(undo, tmp_path_factory.mktemp("secondary"), primary)

    @pytest.fixture
    def vm(self, shell: SecondaryVm) -> SecondaryVm:
        """The running secondary VM. A complete rollback must also recover it from the previous test's omission."""
        shell.patience = LIMIT
        shell.skip_console()
        roll_back_and_check(shell, "start")
        return shell

    def test_rollbacks_restore_memory_and_devices(self, vm: SecondaryVm, record_property: Record) -> None:
        rng, done = random.Random(int(os.environ.get("SEED", "0"))), Counter[str]()
        cycle, vm.rollbacks = FIRST[::-1], 0
        while vm.rollbacks < int(os.environ.get("ROLLBACKS", "7")):
            cycle = cycle or rng.sample(CYCLE, len(CYCLE))
            situation = cycle.pop()
            situation(vm, rng)
            roll_back_and_check(vm, situation.__name__)
            done[situation.__name__] += 1
        record_property("rollbacks", vm.rollbacks)
        record_property("waits_for_stalled_disk", vm.waits_for_disk)
        for name, count in done.items():
            record_property(name, count)

    def test_without_vcpu_reset_an_idle_vcpu_never_runs_again(self, vm: SecondaryVm, omit: Omit) -> None:
        blocked: dict[int, int] = {}

        def only_record(_: ContextLoader) -> None:
            nonlocal blocked
            blocked = vm.idle_vcpus()
            log.info("blocked vCPUs: %s", list(blocked))

        with pytest.raises(GuestFailedError, match="no response"):
            omit(idle, (ContextLoader, "reset_vcpus", only_record))
        assert blocked.items() & vm.idle_vcpus().items(), "every vCPU has run since the rollback"

    def test_without_xenstore_reset_the_drivers_fail_to_resume(self, vm: SecondaryVm, omit: Omit) -> None:
        if not vm.domain._connection._can_reconnect:
            pytest.skip("the C xenstored removes the watches by itself")

        def only_introduce(self: StoreConnection, port: int) -> None:
            self._store.introduce(vm.domid, self._pfn, port)

        with pytest.raises(GuestFailedError, match=f"failed to restore: error -{errno.EEXIST}"):
            omit(busy, (StoreConnection, "reset", only_introduce))

    def test_without_grant_wait_late_reads_overwrite_restored_pages(self, vm: SecondaryVm, omit: Omit) -> None:
        mapped = 0

        def only_try(_: Backends) -> bool:
            nonlocal mapped
            mapped = lib.xen_revoke_grants(open_libs(), vm.domid)
            log.info("mapped grants: %d", mapped)
            return True

        with pytest.raises(WrongMemoryError) as failure:
            omit(disk_stalls, (Backends, "_revoke_grants", only_try))
        assert 0 < len(failure.value.pfns) <= mapped

    def test_with_clean_before_populate_writes_to_new_pages_are_missed(self, vm: SecondaryVm, omit: Omit) -> None:
        if versions.running() != versions.XenVersion(4, 17):
            pytest.skip("later releases mark a new page dirty")
        populate, take_dirty = DomainMemory._populate, DomainMemory._take_dirty
        added: list[Bitmap] = []  # by each rollback

        def clean_and_populate(self: DomainMemory, wanted: Bitmap) -> Bitmap:
            stale = take_dirty(self, wanted.nr_bits)
            added.append(populate(self, wanted))
            stale.update(added[-1])
            return stale

        def runs_on_new_pages(vm: SecondaryVm, rng: random.Random) -> None:
            """No checkpoint follows, because the primary VM would write to the same pages."""
            secondary_balloons(vm, rng)
            roll_back_and_check(vm, "ballooned")

        with pytest.raises(WrongMemoryError) as failure:
            omit(
                runs_on_new_pages,
                (DomainMemory, "_populate", clean_and_populate),
                (DomainMemory, "_take_dirty", lambda _, nr_pfns: Bitmap(nr_pfns)),
            )
        vm.primary.engine.replica.changed = None  # the next rollback then copies every page
        assert failure.value.pfns
        assert all(pfn in added[-2] for pfn in failure.value.pfns)

    def test_offline_vcpu_stays_offline_and_promoted_domain_is_ordinary(self, vm: SecondaryVm) -> None:
        primary = vm.primary

        def unplug() -> None:
            primary.balloon_to(LESS)
            run("xl", "vcpu-set", str(primary.domid), "1")
            primary.until(lambda: primary.info.nr_online_vcpus == 1, "the vCPU stays online")

        primary.checkpoint(unplug)
        roll_back_and_check(vm, "one vCPU")
        assert vm.info.nr_online_vcpus == 1

        end_loading(open_libs(), vm.domid)
        run("xl", "mem-set", str(vm.domid), str(MEMORY))
        vm.wait_for_size(MEMORY)
        with closing(Engine(vm.domid)) as engine:  # needs the dirty log, and xenstored's report of a suspend
            engine.epoch()
        vm.skip_console()
        vm.wait_for_response()
        vm.wait_for_reports()
