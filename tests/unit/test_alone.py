"""`checkpointd confirm` where no engine runs: what is on disk before the guest's output opens, and after a crash."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from checkpointd.authority.terms import LATER, Role, TermRecord, TermStore, read_record

from checkpointd import alone
from checkpointd.errors import FenceError, HypervisorError
from checkpointd.hypervisor.port import DomainInfo, HostIdentity

UUID = "12345678-1234-4234-8234-123456789abc"
INFO = DomainInfo(UUID, 4, "shop", 1, 1, "xen", HostIdentity("boot", 0, 0))


class Hypervisor:
    """A Xen host with one guest, whose output a dead engine has left held."""

    name = "xen"

    def __init__(self, terms: Path) -> None:
        self._terms = terms
        self.opened: list[TermRecord] = []  # what was on disk each time
        self.fails = False

    def domains(self) -> list[DomainInfo]:
        return [INFO]

    def open_output(self, info: DomainInfo) -> None:
        assert info == INFO
        if self.fails:
            raise HypervisorError("no memory")
        self.opened.append(read_record(self._terms, UUID))


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Hypervisor:
    directory = tmp_path / "terms" / "primary" / UUID
    with closing(TermStore(directory)) as terms:
        terms.store(TermRecord(UUID, 3, Role.PRIMARY))
    made = Hypervisor(directory)
    choose: Any = lambda *_: made  # noqa: E731 - of the type of the function that it stands for
    monkeypatch.setattr(alone, "choose_hypervisor", choose)
    return made


def test_output_opens_only_once_a_later_term_is_stored(tmp_path: Path, host: Hypervisor) -> None:
    assert "unprotected" in alone.go_on_alone(tmp_path, tmp_path, "shop")
    assert host.opened == [TermRecord(UUID, 3 + LATER, Role.NONE)]


def test_an_opening_that_failed_is_made_up_for_by_the_next_word(tmp_path: Path, host: Hypervisor) -> None:
    host.fails = True
    with pytest.raises(HypervisorError):
        alone.go_on_alone(tmp_path, tmp_path, UUID)
    host.fails = False
    with pytest.raises(FenceError, match="none has a replica of it: its output is open"):
        alone.go_on_alone(tmp_path, tmp_path, UUID)
    assert [record.term for record in host.opened] == [3 + LATER]
