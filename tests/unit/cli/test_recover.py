"""`checkpointd recover`: what it says where there is nothing to do, and what it does on a domain made of files."""

from __future__ import annotations

from pathlib import Path

import pytest

from checkpointd.cli import main
from checkpointd.hypervisor.xen import versions
from checkpointd.hypervisor.xen.recovery import cleanup as releases
from checkpointd.hypervisor.xen.recovery import engine_state as states
from checkpointd.net import state as notes
from checkpointd.net import tc
from checkpointd.net.state import OutputState, PluggedInterface
from checkpointd.util.proc import HostIdentity, machine_boot
from tests.support.fakes.file_domain import DOMID, SERVER, UUID, FileDomain

OTHER = "22345678-1234-4234-8234-123456789abc"
# Of another boot of this machine: as dead as can be.
DEAD = states.EngineState(UUID, DOMID, HostIdentity("an earlier boot", 4711, 1), SERVER)


@pytest.fixture
def domain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FileDomain:
    """The one domain of a dom0."""
    ops = FileDomain(tmp_path / "domain")
    ops.place.mkdir()
    monkeypatch.setattr(versions, "is_dom0", lambda: True)
    monkeypatch.setattr(releases, "XenDomainOps", lambda **_: ops)
    return ops


def run(tmp_path: Path, *words: str) -> int:
    return main.main(["recover", "--run-dir", str(tmp_path), *words])


def test_an_embedded_guest_needs_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(versions, "is_dom0", lambda: False)
    assert run(tmp_path, "--domid", "4") == 0
    assert "the host of an embedded guest lets it go on by itself" in capsys.readouterr().out


@pytest.mark.parametrize("which", [("--domid", str(DOMID)), ("--uuid", UUID)])
def test_what_a_dead_engine_has_left_is_undone_once(
    tmp_path: Path, domain: FileDomain, which: tuple[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    domain.set("suspended")
    domain.set(f"ioreq-{SERVER}")
    states.store(tmp_path, DEAD)
    assert run(tmp_path, *which) == 0
    assert "domain 4: destroyed ioreq server 3, resumed the guest" in capsys.readouterr().out
    assert run(tmp_path, *which) == 0
    assert "no engine has left anything behind" in capsys.readouterr().out


def test_what_an_engine_has_left_is_undone_on_an_untested_xen_too(
    tmp_path: Path, domain: FileDomain, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The systemd unit says no more than the guest's UUID, whatever its engine was allowed."""
    told = []

    def ops(*, untested: bool) -> FileDomain:
        told.append(untested)
        return domain

    monkeypatch.setattr(releases, "XenDomainOps", ops)
    states.store(tmp_path, DEAD)
    run(tmp_path, "--uuid", UUID)
    run(tmp_path, "--domid", str(DOMID), "--force")
    assert told == [True, False]


@pytest.mark.parametrize(("may_unplug", "says"), [(True, "opened the guest's output"), (False, "output shut, because")])
def test_it_opens_the_output_if_it_may_and_else_says_what_lets_it_go_on(
    tmp_path: Path,
    domain: FileDomain,
    may_unplug: bool,
    says: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The engine has ended in order, and has left nothing else behind."""
    dead = HostIdentity(machine_boot(), 2**22 + 1, 1)  # no pid is as high
    gone = {"vif4.0": PluggedInterface(2**31 - 1, owns_clsact=True)}
    notes.store(
        notes.path_of(tmp_path, DOMID), OutputState(dead, UUID, "shop", DOMID, may_unplug=may_unplug, links=gone)
    )
    monkeypatch.setattr(tc, "is_redirected", lambda index: True)
    assert run(tmp_path, "--uuid", UUID) == 0
    assert says in capsys.readouterr().out


def test_another_guest_is_left_alone(tmp_path: Path, domain: FileDomain) -> None:
    domain.set("suspended")
    states.store(tmp_path, DEAD)
    assert run(tmp_path, "--uuid", OTHER) == 0
    assert run(tmp_path, "--domid", str(DOMID + 1)) == 0
    assert domain.has("suspended")


def test_force_resumes_what_no_engine_has_left_and_needs_a_domid(tmp_path: Path, domain: FileDomain) -> None:
    domain.set("suspended")
    assert run(tmp_path, "--uuid", UUID, "--force") == 2
    assert domain.has("suspended")
    assert run(tmp_path, "--domid", str(DOMID), "--force") == 0
    assert not domain.has("suspended")


@pytest.mark.parametrize("words", [(), ("--domid", "4", "--uuid", UUID), ("--uuid", "me")])
def test_exactly_one_guest_is_named(tmp_path: Path, words: tuple[str, ...]) -> None:
    with pytest.raises(SystemExit, match="2"):
        run(tmp_path, *words)
