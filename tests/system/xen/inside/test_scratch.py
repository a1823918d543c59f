"""The self-test and the check of a guest's HVM context, on scratch domains of the real Xen."""

from __future__ import annotations

import os
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from checkpointd.hypervisor.base import DomainInfo, UnsafeOptions
from checkpointd.hypervisor.xen import self_test
from checkpointd.hypervisor.xen.core import versions
from checkpointd.hypervisor.xen.core.context import entries
from checkpointd.hypervisor.xen.core.lib import Xenstore, each_domain, lib, open_libs
from checkpointd.hypervisor.xen.core.temporary import Kind
from checkpointd.hypervisor.xen.hypervisor import XenHypervisor
from checkpointd.hypervisor.xen.scratch.context_check import ContextCheck
from checkpointd.hypervisor.xen.toolstack import installation
from checkpointd.util.errors import HypervisorError, UnsupportedGuestError
from checkpointd.wire.stream.records import RecordType, split_records
from checkpointd.wire.stream.writer import record
from tests.support.lab.guests import Guest
from tests.support.rigs.backends import Table
from tests.system.xen.inside.test_check import POLL_INTERVAL, check, running

LIMIT = 900.0  # s; the boot of a guest takes minutes if this machine is busy
NAME = "scratch-subject"
LAPIC = 5  # HVM_SAVE_CODE(LAPIC)
STRICT = UnsafeOptions(disk=True, output=True, untested=False)
PVH = Guest(NAME, pages=64, rate=0).config()
# Without a disk, it stays in its firmware. Xen suspends it.
HVM = f'name="{NAME}"\ntype="hvm"\nmemory=64\nvcpus=2\nviridian=1\nvnc=0\ntsc_mode="native"\n'
CONFIGS = {"pvh": PVH, "hvm": HVM, "shim": Guest(NAME, memory=400, pages=64, rate=0, shim=True).config()}

OWNER = """
import sys
from checkpointd.hypervisor.xen.toolstack.stub_kernel import stub_kernel
from checkpointd.hypervisor.xen.core.lib import open_libs
from checkpointd.hypervisor.xen.scratch.domain import ScratchDomain
scratch = ScratchDomain(open_libs(), stub_kernel(), {"type": "pvh", "vcpus": 1})
print(scratch.wait(), scratch._shell.pid, flush=True)
sys.stdin.read()
"""


def until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + LIMIT
    while not condition():
        assert time.monotonic() < deadline, what
        time.sleep(POLL_INTERVAL)


def scratch_domains() -> list[int]:
    return [info.domain for info in each_domain(open_libs(), Kind.SCRATCH)]


@pytest.fixture(autouse=True)
def no_leak() -> Iterator[None]:
    yield
    until(lambda: not scratch_domains(), "a scratch domain is left")
    until(lambda: not [*Path("/var/log/xen").rglob("*checkpointd-scratch*")], "a log of a scratch domain is left")


@contextmanager
def booted(config: str, directory: Path) -> Iterator[int]:
    with running(NAME, config, directory) as domid, closing(Xenstore(open_libs())) as store:
        until(lambda: config == HVM or store.read(f"/local/domain/{domid}/control/feature-suspend") == "1", "no boot")
        yield domid


# -------------------------------------------------------------------- the self-test


@pytest.fixture
def unlisted(monkeypatch: pytest.MonkeyPatch) -> None:
    """The running release was not tested in the lab."""
    monkeypatch.setattr(versions, "TESTED", ((4, 99),))


def hypervisor_line(tmp_path: Path, *options: str) -> dict[str, Any]:
    return check(tmp_path, 4000, *options)[1]["hypervisor"][0]  # the result does not depend on a guest


def test_check_listed_release_is_tested_in_the_lab(tmp_path: Path) -> None:
    assert " was tested in the lab" in hypervisor_line(tmp_path)["message"]


@pytest.mark.usefixtures("unlisted")
def test_check_unlisted_release_is_self_tested_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    line = hypervisor_line(tmp_path)
    assert (line["verdict"], "self-tested on this host" in line["message"]) == ("ok", True), line
    assert not scratch_domains()
    monkeypatch.setattr(self_test, "run", lambda *_: pytest.fail("the stored result is not used"))
    XenHypervisor(tmp_path / "run", STRICT).require_secondary_host()


class Faulty:
    """The backend's C code, in which one function returns 0 and does nothing."""

    def __init__(self, broken: str) -> None:
        self._broken = broken

    def __getattr__(self, name: str) -> Any:
        return (lambda *_: 0) if name == self._broken else getattr(lib, name)


@pytest.mark.usefixtures("unlisted")
@pytest.mark.parametrize(
    ("broken", "failure"),
    [
        ("xen_harvest", "dirty log misses a write"),
        ("xen_types_now", "without memory is not reported"),
        ("xen_set_context", "does not continue with the HVM context"),
        ("xen_p2m_watch", "does not report a page that the guest releases"),
    ],
)
def test_self_test_with_planted_fault_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, broken: str, failure: str
) -> None:
    monkeypatch.setattr(self_test, "lib", Faulty(broken))
    with pytest.raises(HypervisorError, match=f"is untested.*{failure}"):
        XenHypervisor(tmp_path, STRICT).require_secondary_host()


def test_self_test_in_the_sandbox_of_the_primary_passes() -> None:
    sandbox = ("ProtectSystem=strict", "PrivateTmp=yes", "NoNewPrivileges=yes", "ProtectKernelTunables=yes")
    script = (
        "from checkpointd.hypervisor.xen.core import lib, versions\n"
        "from checkpointd.hypervisor.xen import self_test, tested_releases\n"
        "self_test.run(lib.open_libs(), versions.running())\n"
        "tested_releases.identity(versions.running())\n"
    )
    unit = ("systemd-run", "--quiet", "--pipe", "--wait", "--collect", *(f"--property={each}" for each in sandbox))
    subprocess.run([*unit, sys.executable, "-c", script], stdin=subprocess.DEVNULL, check=True, timeout=LIMIT)


@pytest.mark.parametrize("shell_too", [False, True])
def test_scratch_domain_of_killed_owner_is_no_guest_and_is_destroyed(tmp_path: Path, *, shell_too: bool) -> None:
    hypervisor = XenHypervisor(tmp_path, STRICT)
    with subprocess.Popen([sys.executable, "-c", OWNER], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        assert owner.stdout is not None
        domid, shell = map(int, owner.stdout.readline().split())
        assert scratch_domains() == [domid]
        assert domid not in [info.domid for info in hypervisor.domains()]
        assert domid not in [guest.info.domid for guest in hypervisor.guests().values() if guest.info]
        if shell_too:
            os.kill(shell, signal.SIGKILL)
        owner.kill()
    if shell_too:
        assert scratch_domains() == [domid]
        self_test.run(open_libs(), versions.running())
        Path(f"/var/log/xen/console/guest-checkpointd-scratch-{owner.pid}-0.log").unlink(missing_ok=True)


def test_installed_paths_are_those_of_libxl() -> None:
    open_libs()
    paths = installation.installed(Path("/"))
    assert paths.qemu == ("usr/libexec/xen-qemu-system-i386",)
    assert paths.seabios == ("usr/share/seabios/bios-256k.bin",)


# -------------------------------------------------------------------- the context


class Checkpoint(NamedTuple):
    info: DomainInfo
    static: bytes
    records: bytes


def with_longer_lapic(records: bytes) -> bytes:
    """Return the tail records of an epoch as a later Xen would write them."""

    def longer(context: bytes) -> bytes:
        grown = ((kind, vcpu, body + bytes(8 * (kind == LAPIC))) for kind, vcpu, body in entries(context))
        return b"".join(struct.pack("<HHI", kind, vcpu, len(body)) + body for kind, vcpu, body in grown) + bytes(8)

    return b"".join(
        record(kind, longer(bytes(body)) if kind == RecordType.HVM_CONTEXT else bytes(body))
        for kind, body in split_records(records)
    )


@pytest.fixture(scope="module", params=CONFIGS)
def checkpoint(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Checkpoint:
    """The state of a real guest, without its memory."""
    directory = tmp_path_factory.mktemp("guest")
    with (
        booted(CONFIGS[request.param], directory) as domid,
        closing(XenHypervisor(directory, STRICT).attach(domid)) as domain,
    ):
        table = Table(domain)
        assert table.suspend(int(LIMIT * 1e9)) == 0
        return Checkpoint(domain.info, domain.static_records(), table.context())


def test_context_of_a_real_guest_is_loaded(checkpoint: Checkpoint) -> None:
    context_check = ContextCheck(open_libs())
    context_check.start(checkpoint.info, checkpoint.static)
    context_check.finish(checkpoint.records)
    assert not context_check.unverified


def test_context_with_longer_record_is_refused(checkpoint: Checkpoint) -> None:
    context_check = ContextCheck(open_libs())
    context_check.start(checkpoint.info, checkpoint.static)
    with pytest.raises(UnsupportedGuestError, match=rf"record of type {LAPIC} has \d+ bytes, and this Xen accepts"):
        context_check.finish(with_longer_lapic(checkpoint.records))
