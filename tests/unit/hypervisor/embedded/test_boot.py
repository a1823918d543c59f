"""A guest has one domain in a namespace, also before that is published. No guest is started."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.ha import start_gate
from checkpointd.hypervisor.embedded import boot, incoming
from checkpointd.hypervisor.embedded.domain_dir import last_domain_file, namespace_directory
from checkpointd.util.errors import OwnershipError
from tests.support.rigs.owned_host import WEB


def config(folder: Path, disk: int = 0, namespace: str = "primary") -> boot.BootConfig:
    directory = namespace_directory(namespace, folder / "run")
    return boot.BootConfig(str(directory), "kv", 4 << 20, disk, uuid=WEB, address="127.0.0.1:0", state_dir=str(folder))


@pytest.mark.parametrize("disk", [0, 8 << 20])
@pytest.mark.parametrize("moment", ["before the start gate", "after the start gate", "before the start"])
def test_second_boot_during_the_first_is_refused_until_that_has_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, disk: int, moment: str
) -> None:
    guest, admit = config(tmp_path, disk), start_gate.admit
    last = last_domain_file(Path(guest.namespace), WEB)

    def boot_second(now: str) -> None:
        if now == moment:
            before = last.read_bytes()
            with pytest.raises(OwnershipError, match="still has a domain"):
                boot.build(guest).close()
            assert last.read_bytes() == before

    def admit_first(*args: Any, **kwargs: Any) -> None:
        monkeypatch.setattr(start_gate, "admit", admit)
        boot_second("before the start gate")
        admit(*args, **kwargs)
        boot_second("after the start gate")

    monkeypatch.setattr(start_gate, "admit", admit_first)
    with closing(boot.build(guest)):
        boot_second("before the start")
        boot.build(config(tmp_path, disk, "other")).close()
    boot.build(guest).close()


def test_boot_during_a_promotion_is_refused_and_prevents_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    guest, build = config(tmp_path), Mock(info=Mock(uuid=WEB, domid=4))
    monkeypatch.setattr(incoming, "os", Mock())  # it would redirect the standard output
    monkeypatch.setattr(incoming, "GuestHost", lambda domain_dir, *_: domain_dir)
    with closing(incoming.build_host(build, Path(guest.namespace))), pytest.raises(OwnershipError, match="still has"):
        boot.build(guest).close()
    with closing(boot.build(guest)):
        incoming.build_host(build, Path(guest.namespace)).close()
