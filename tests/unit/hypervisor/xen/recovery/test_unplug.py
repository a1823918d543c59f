"""When the output that a dead engine has left blocked may be unplugged, on a domain made of files (file_domain.py)."""

from __future__ import annotations

import errno
import os
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.devices.net import state as output_state
from checkpointd.devices.net import tc
from checkpointd.devices.net.state import OutputState, PluggedInterface
from checkpointd.hypervisor.xen.recovery import engine_state, unplug
from checkpointd.hypervisor.xen.recovery.unplug import UnplugResult
from checkpointd.util.errors import DomainBusyError, HypervisorError
from checkpointd.util.proc import HostIdentity, boot_id, identify
from tests.support.fakes.file_domain import DOMID, UUID, FileDomain

OTHER = "22345678-1234-4234-8234-123456789abc"
DEAD = HostIdentity(boot_id(), 2**22 + 1, 1)  # no pid is as high
STATE = OutputState(DEAD, UUID, "shop", DOMID, may_unplug=False, links={"lo": PluggedInterface(1, owns_clsact=True)})


@pytest.fixture
def domain(tmp_path: Path) -> FileDomain:
    ops = FileDomain(tmp_path / "domain")
    ops.directory.mkdir()
    return ops


@pytest.fixture(autouse=True)
def redirected(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """The indices of the interfaces that have checkpointd's filter."""
    found = {1}
    monkeypatch.setattr(tc, "is_redirected", found.__contains__)
    return found


@pytest.fixture
def unplugged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The indices of the unplugged interfaces. The state file must permit that first, in case the process dies."""
    found: list[int] = []

    def clear(index: int, *, clsact: bool) -> None:
        assert clsact
        assert any(state.may_unplug for state in output_state.read_all(tmp_path))
        found.append(index)

    monkeypatch.setattr(tc, "clear", clear)
    return found


def write_state(run_dir: Path, state: OutputState = STATE) -> Path:
    """Write an output state file as an engine does."""
    path = output_state.path_of(run_dir, state.domid)
    output_state.store(path, state)
    return path


def test_unplug_without_replica_succeeds(tmp_path: Path, domain: FileDomain, unplugged: list[int]) -> None:
    path = write_state(tmp_path, replace(STATE, may_unplug=True))
    assert unplug.unplug_if_allowed(tmp_path, DOMID, domain) is UnplugResult.UNPLUGGED
    assert unplugged == [1]
    assert not path.exists()
    assert unplug.unplug_if_allowed(tmp_path, DOMID, domain) is UnplugResult.NOT_BUFFERED, "nothing is left to open"


def test_unplug_with_possible_replica_stays_blocked(tmp_path: Path, domain: FileDomain, unplugged: list[int]) -> None:
    path = write_state(tmp_path)
    result = unplug.unplug_if_allowed(tmp_path, DOMID, domain)
    assert result is UnplugResult.BLOCKED
    assert "`checkpointd standalone shop --force`" in (unplug.describe(result, "shop") or "")
    assert unplugged == []
    assert path.exists()


def test_manually_unplugged_output_is_not_reported_as_blocked(
    tmp_path: Path, domain: FileDomain, unplugged: list[int], redirected: set[int]
) -> None:
    """The operator has removed the filter. The engine's remaining state is removed now."""
    path = write_state(tmp_path)
    redirected.clear()
    assert unplug.blocked_outputs(tmp_path) == []
    assert unplug.unplug_if_allowed(tmp_path, DOMID, domain) is UnplugResult.UNPLUGGED
    assert unplugged == [1]
    assert not path.exists()


def test_output_is_open_once_its_filter_is_removed(redirected: set[int]) -> None:
    assert not unplug.is_open(["lo", "vif4.0-emu"])
    redirected.clear()
    assert unplug.is_open(["lo", "vif4.0-emu"])


def test_guest_without_network_is_not_reported(tmp_path: Path, domain: FileDomain) -> None:
    for may_unplug in (False, True):
        write_state(tmp_path, replace(STATE, may_unplug=may_unplug, links={}))
        assert unplug.blocked_outputs(tmp_path) == []
        assert unplug.unplug_if_allowed(tmp_path, DOMID, domain) is UnplugResult.NOT_BUFFERED


def test_invalidation_for_one_engine_does_not_unplug_the_next(
    tmp_path: Path, domain: FileDomain, unplugged: list[int]
) -> None:
    """The reply to the first engine's INVALIDATE is late. Meanwhile another engine has created a replica and died."""
    write_state(tmp_path)
    first = replace(DEAD, start_time=2)
    assert unplug.unplug_if_allowed(tmp_path, DOMID, domain, invalidated=first) is UnplugResult.BLOCKED
    assert unplugged == []
    assert unplug.unplug_if_allowed(tmp_path, DOMID, domain, invalidated=DEAD) is UnplugResult.UNPLUGGED
    assert unplugged == [1]


@pytest.mark.parametrize(
    "state",
    [replace(STATE, uuid=OTHER), replace(STATE, engine=HostIdentity("an earlier boot", 4711, 1))],
    ids=["another guest", "another boot"],
)
def test_state_of_earlier_domain_with_same_domid_unplugs_nothing(
    tmp_path: Path, domain: FileDomain, unplugged: list[int], state: OutputState
) -> None:
    path = write_state(tmp_path, replace(state, may_unplug=True))
    assert unplug.unplug_if_allowed(tmp_path, DOMID, domain, invalidated=state.engine) is UnplugResult.NOT_BUFFERED
    assert unplugged == []
    assert not path.exists()


@pytest.mark.parametrize("end", ["gone", "ended"])
def test_state_of_ended_guest_is_removed(tmp_path: Path, domain: FileDomain, unplugged: list[int], end: str) -> None:
    domain.set(end, "poweroff")
    path = write_state(tmp_path, replace(STATE, may_unplug=True))
    assert unplug.unplug_if_allowed(tmp_path, DOMID, domain) is UnplugResult.NOT_BUFFERED
    assert unplugged == []
    assert not path.exists()


def test_failed_unplug_can_be_retried(tmp_path: Path, domain: FileDomain, monkeypatch: pytest.MonkeyPatch) -> None:
    path = write_state(tmp_path)
    monkeypatch.setattr(tc, "clear", Mock(side_effect=OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))))
    with pytest.raises(HypervisorError, match="Cannot allocate memory"):
        unplug.unplug_if_allowed(tmp_path, DOMID, domain, invalidated=DEAD)
    state = output_state.load(path)
    assert state is not None
    assert state.may_unplug, "the next attempt unplugs it"


@pytest.mark.expiring("hypervisor.xen.recovery.engine_state.LOCK_TIMEOUT", after=0)
def test_force_unplug_succeeds_unless_engine_is_running(tmp_path: Path, unplugged: list[int]) -> None:
    write_state(tmp_path)
    with engine_state.DomainLock(tmp_path, DOMID), pytest.raises(DomainBusyError):
        unplug.force_unplug(tmp_path, DOMID, UUID)
    unplug.force_unplug(tmp_path, DOMID, UUID)
    assert unplugged == [1]
    unplug.force_unplug(tmp_path, DOMID, UUID)
    assert len(unplugged) == 1, "nothing is held any more"


def test_blocked_outputs_lists_only_plugged_guests_without_engine(tmp_path: Path) -> None:
    assert unplug.blocked_outputs(tmp_path) == []
    write_state(tmp_path)
    write_state(tmp_path, replace(STATE, domid=5, may_unplug=True))
    write_state(tmp_path, replace(STATE, domid=6, engine=identify()))
    write_state(tmp_path, replace(STATE, domid=7, links={"vif7.0": PluggedInterface(2**31 - 1, owns_clsact=True)}))
    assert unplug.blocked_outputs(tmp_path) == [STATE]
    assert unplug.find(tmp_path, uuid=UUID) == [4, 5, 6, 7]
    assert unplug.find(tmp_path, domid=5) == [5]
    assert unplug.find(tmp_path, domid=8) == unplug.find(tmp_path, uuid=OTHER) == []
