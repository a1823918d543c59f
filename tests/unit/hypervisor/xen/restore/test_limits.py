"""An xl that cannot be killed, and the time limit of `xl destroy`."""

from __future__ import annotations

import io
import os
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from checkpointd.hypervisor.xen.restore import domains as xen_domains
from checkpointd.hypervisor.xen.restore.receiver import XlReceiver
from checkpointd.util.errors import HypervisorError
from tests.support.fakes.scripts import script
from tests.support.fakes.xl import FakeDomains
from tests.support.fakes.xl_guest import PATIENT, UUID


def test_abort_with_unkillable_xl_destroys_domain_and_raises(xen: FakeDomains) -> None:
    xen.put(UUID, domid=3, name="guest--incoming", pauses=2)
    receiver = XlReceiver(xen, UUID, limits=PATIENT)

    class Undead:
        """A process that SIGKILL does not end."""

        pid = 1 << 30  # no such process
        stdin = io.BytesIO()

        def poll(self) -> None:
            return None

        def wait(self, timeout: float) -> int:
            raise subprocess.TimeoutExpired("xl", timeout)

    receiver._process = Undead()  # type: ignore[assignment]
    with pytest.raises(HypervisorError, match=r"hangs in the kernel\. This host may have to be"):
        receiver.abort()
    assert xen.get(UUID) is None
    receiver.abort()


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("exit 0", ""),
        ("echo no such domain >&2; exit 3", "`xl destroy 7` failed: no such domain"),
        ("sleep 600", r"did not finish within 0\.3 s and was killed"),
        ("sleep 600 & exec sleep 600", r"did not finish within 0\.3 s and was killed"),
    ],
)
def test_destroy_reports_failure_and_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, body: str, message: str
) -> None:
    script(tmp_path / "xl", body)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    domains = xen_domains.LocalXenDomains.__new__(xen_domains.LocalXenDomains)  # destroy() needs no Xen
    monkeypatch.setattr(domains, "_store", SimpleNamespace(read={"/local/domain/7/name": "web"}.get), raising=False)
    limit = 0.3 if "600" in body else 20.0
    if not message:
        domains.destroy(7, limit)
        return
    with pytest.raises(HypervisorError, match=message):
        domains.destroy(7, limit)
