"""`checkpointd recover`: its output when there is nothing to do, and its effect on a domain made of files."""

from __future__ import annotations

from pathlib import Path

import pytest

from checkpointd.cli import main
from checkpointd.devices.net import state as output_state
from checkpointd.devices.net import tc
from checkpointd.devices.net.state import OutputState, PluggedInterface
from checkpointd.hypervisor.xen.core import versions
from checkpointd.hypervisor.xen.recovery import cleanup, engine_state
from checkpointd.util.proc import HostIdentity, boot_id
from tests.support.fakes.file_domain import DOMID, SERVER, UUID, FileDomain

OTHER = "22345678-1234-4234-8234-123456789abc"
# An engine of an earlier boot is certainly dead.
DEAD = engine_state.SavedEngineState(UUID, DOMID, HostIdentity("an earlier boot", 4711, 1), SERVER)


@pytest.fixture
def domain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FileDomain:
    """The one domain of a dom0."""
    ops = FileDomain(tmp_path / "domain")
    ops.directory.mkdir()
    monkeypatch.setattr(versions, "is_dom0", lambda: True)
    monkeypatch.setattr(cleanup, "XenDomainOps", lambda **_: ops)
    return ops


def run(tmp_path: Path, *words: str) -> int:
    return main.main(["recover", "--run-dir", str(tmp_path), *words])


def test_recover_embedded_guest_does_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(versions, "is_dom0", lambda: False)
    assert run(tmp_path, "--domid", "4") == 0
    assert "the host process of an embedded guest resumes it automatically" in capsys.readouterr().out


@pytest.mark.parametrize("which", [("--domid", str(DOMID)), ("--uuid", UUID)])
def test_recover_dead_engine_cleans_up_once(
    tmp_path: Path, domain: FileDomain, which: tuple[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    domain.set("suspended")
    domain.set(f"ioreq-{SERVER}")
    engine_state.store(tmp_path, DEAD)
    assert run(tmp_path, *which) == 0
    assert "Domain 4: destroyed ioreq server 3, resumed the guest" in capsys.readouterr().out
    assert run(tmp_path, *which) == 0
    assert "no engine has left any state" in capsys.readouterr().out


@pytest.mark.parametrize(("may_unplug", "text"), [(True, "Unblocked the guest's"), (False, "output stays blocked")])
def test_recover_unplugs_output_only_if_allowed(
    tmp_path: Path,
    domain: FileDomain,
    may_unplug: bool,
    text: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The engine has detached cleanly, and has left no other state."""
    dead = HostIdentity(boot_id(), 2**22 + 1, 1)  # no pid is as high
    gone = {"vif4.0": PluggedInterface(2**31 - 1, owns_clsact=True)}
    output_state.store(
        output_state.path_of(tmp_path, DOMID), OutputState(dead, UUID, "shop", DOMID, may_unplug=may_unplug, links=gone)
    )
    monkeypatch.setattr(tc, "is_redirected", lambda index: True)
    assert run(tmp_path, "--uuid", UUID) == 0
    assert text in capsys.readouterr().out


def test_recover_other_guest_changes_nothing(tmp_path: Path, domain: FileDomain) -> None:
    domain.set("suspended")
    engine_state.store(tmp_path, DEAD)
    assert run(tmp_path, "--uuid", OTHER) == 0
    assert run(tmp_path, "--domid", str(DOMID + 1)) == 0
    assert domain.has("suspended")


def test_recover_force_without_state_resumes_and_needs_domid(tmp_path: Path, domain: FileDomain) -> None:
    domain.set("suspended")
    assert run(tmp_path, "--uuid", UUID, "--force") == 2
    assert domain.has("suspended")
    assert run(tmp_path, "--domid", str(DOMID), "--force") == 0
    assert not domain.has("suspended")


@pytest.mark.parametrize("words", [(), ("--domid", "4", "--uuid", UUID), ("--uuid", "me")])
def test_recover_requires_exactly_one_guest(tmp_path: Path, words: tuple[str, ...]) -> None:
    with pytest.raises(SystemExit, match="2"):
        run(tmp_path, *words)
