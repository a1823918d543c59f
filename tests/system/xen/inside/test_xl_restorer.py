"""The xl restorer with the real xl, on epochs of a real guest. The unit tests use a fake xl."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import AllowLists, DomainInfo, HostIdentity
from checkpointd.hypervisor.xen.core.lib import open_libs
from checkpointd.hypervisor.xen.restore.domains import LocalXenDomains
from checkpointd.hypervisor.xen.restore.paused_domain import DomainEntry
from checkpointd.hypervisor.xen.restore.receiver import XlTimeouts
from checkpointd.hypervisor.xen.restorer import XenRestorer
from checkpointd.hypervisor.xen.shell.replica import ReplicaShell
from checkpointd.native import DigestKey
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.receive.content import CONTEXT, PAGES, Part
from checkpointd.secondary.replica import Replica
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.proc import boot_id
from checkpointd.wire.stream.file_io import read_chunks
from checkpointd.wire.stream.libxl import XlHeader
from checkpointd.wire.stream.reader import Record, StreamReader
from checkpointd.wire.stream.records import DomainHeader, ImageHeader, Layer, RecordType
from checkpointd.wire.stream.writer import encode, record
from tests.support.fakes.page_parts import space_of
from tests.support.fakes.parts import part
from tests.support.lab.guests import Guest, ticks
from tests.support.rigs import recorder

NAME = "xl-restorer"
EPOCHS = 4
LIMIT = 240.0  # s, for operations that take one or two on an idle machine
POLL_INTERVAL = 0.2  # s between two polls
# xenconsoled names the log after the domain's name at the time it first sees it.
CONSOLES = [
    Path(f"/var/log/xen/console/guest-{name}.log") for name in (NAME, f"{NAME}--incoming", f"{NAME}--replica-shell")
]
NR_PFNS = 1 << 20  # 4 GiB of pfn space: a small PVH guest has its last pages just below that
CONTEXT_MAGIC = (0x54381286).to_bytes(4, "little")  # HVM_FILE_MAGIC
EPOCH_MEMORY = 1 << 28


def xl(*argv: str) -> str:
    done = subprocess.run(["xl", *argv], capture_output=True, text=True, timeout=LIMIT)
    assert done.returncode == 0, f"xl {' '.join(argv)}: {done.stderr}"
    return done.stdout.strip()


def until(condition: Callable[[], object], what: str) -> float:
    """Poll until the condition is true, and return the seconds that it took."""
    began = time.monotonic()
    while not condition():
        assert time.monotonic() - began < LIMIT, what
        time.sleep(POLL_INTERVAL)
    return time.monotonic() - began


def tick_count() -> int:
    """Return the number of ticks on the guest's consoles. Checks that none reports corruption."""
    found = [tick for console in CONSOLES if console.exists() for tick in ticks(console.read_text(errors="replace"))]
    assert all(tick.ok for tick in found), "the guest's memory is corrupt"
    return len(found)


@pytest.fixture(scope="module")
def recording(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A stream with the first epochs of a self-checking guest, which has been destroyed."""
    folder = tmp_path_factory.mktemp("recording")
    config, file = folder / "guest.cfg", folder / "recording.xl"
    config.write_text(Guest(NAME, memory=96, pages=256, rate=200).config())
    for console in CONSOLES:
        console.unlink(missing_ok=True)
    xl("create", "-q", str(config))
    try:
        until(lambda: tick_count() >= 2, "the guest did not boot")
        command = [sys.executable, "-m", recorder.__name__, xl("domid", NAME), str(file), "0.5", str(EPOCHS)]
        subprocess.run(command, env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}, timeout=LIMIT, check=True)
    finally:
        subprocess.run(["xl", "destroy", NAME], timeout=LIMIT, check=False)
    yield file
    file.unlink()


class Recorded:
    """A secondary's replica that commits the recorded epochs one by one."""

    def __init__(self, file: Path, notes: Path, limits: XlTimeouts | None = None, *, shell: bool = False) -> None:
        self._parts = self._read(file)
        self.config = ""
        self.static = b""
        first = next(self._parts)
        uuid = json.loads(self.config)["c_info"]["uuid"]
        host = HostIdentity("lab", 0, 0)
        self.info = DomainInfo(uuid, 1, NAME, NR_PFNS, 24576, "xen", host, {"xl": self.config})
        self.domains = LocalXenDomains(open_libs())
        self.activations = FailoverLog(OwnershipStore(notes.parent))
        kind = ReplicaShell if shell else None  # None: the path of HVM guests, with a guest that boots faster
        self.restorer = XenRestorer(
            self.domains, notes, self.activations, limits=limits, allowed=AllowLists(storage=("/root",)), shell=kind
        )
        self.replica = Replica(
            uuid, NR_PFNS, space_of(Budget(EPOCH_MEMORY)), self.restorer.open_memory(self.info, self.static)
        )
        self._commit(first)

    def _read(self, file: Path) -> Iterator[Part]:
        reader, made = StreamReader(), part(1)
        for chunk in read_chunks(str(file)):
            for event in reader.feed(chunk):
                content = event.content
                if isinstance(content, XlHeader):
                    self.config = content.optional_data[4:-1].decode()
                elif isinstance(content, ImageHeader | DomainHeader):
                    self.static += content.pack()
                elif isinstance(content, Record) and content.layer is Layer.LIBXC:
                    data = b"".join(encode(content))
                    if content.type == RecordType.PAGE_DATA:
                        made[PAGES].append(data)
                    elif content.type == RecordType.CHECKPOINT:
                        yield made
                        made = part(made.epoch + 1)
                    elif made.epoch == 1 and not made[PAGES]:
                        self.static += data
                    else:
                        made.content[CONTEXT] = made[CONTEXT] + data

    def _commit(self, made: Part) -> None:
        self.replica.admit(made, DigestKey(bytes(32)))
        self.replica.commit(made, DigestKey(bytes(32)))

    def next(self) -> None:
        self._commit(next(self._parts))

    @property
    def xl(self) -> int:
        builder = self.restorer._incoming_files.builder(self.info.uuid)
        assert builder is not None
        return builder.pid

    def start(self) -> float:
        """Start the guest, and check that it runs with intact memory. Return the seconds until it was unpaused."""
        before = tick_count()
        began = time.monotonic()
        self.restorer.start(self.info, self.replica)
        took = time.monotonic() - began
        pages = self.replica.populated.count()
        self.replica.close()
        found = find(self.domains, self.info.uuid)
        assert found is not None
        assert (found.name, found.paused) == (NAME, False)
        until(lambda: tick_count() >= before + 2, "the guest does not run")
        assert abs(self.domains._state(found.domid).tot_pages - pages) < 16, "the excess of its extents was freed"
        assert "(null)" not in xl("list"), "a destroyed domain is still mapped"
        return took

    def close(self) -> None:
        self.replica.close()
        if found := find(self.domains, self.info.uuid):
            self.domains.destroy(found.domid, LIMIT)
        self.domains.close()


def find(domains: LocalXenDomains, uuid: str) -> DomainEntry | None:
    return next(iter(domains.all_of(uuid)), None)


@pytest.fixture
def make(recording: Path, tmp_path: Path) -> Iterator[Callable[..., Recorded]]:
    with ExitStack() as made:
        yield lambda **more: made.enter_context(closing(Recorded(recording, tmp_path / "incoming", **more)))


BOTH = pytest.mark.parametrize("shell", [False, True], ids=["xl", "shell"])


def test_xen_verifier_accepts_the_epochs(recording: Path, tmp_path: Path) -> None:
    reader, inner = StreamReader(), tmp_path / "libxc"
    with inner.open("wb") as file:
        for event in (event for chunk in read_chunks(str(recording)) for event in reader.feed(chunk)):
            if event.position.layer is Layer.LIBXC:
                file.writelines(encode(event.content))
        file.write(record(RecordType.END))  # which the verifier requires
    verify = f"cd /usr/lib/xen-4.*; PYTHONPATH=lib/python bin/verify-stream-v2 -f libxc -i {inner}"
    subprocess.run(["sh", "-c", verify], timeout=LIMIT, check=True)
    inner.unlink()


def test_failover_runs_the_guest_in_the_same_domain_despite_xl_unpause(
    make: Callable[..., Recorded], record_property: Callable[[str, object], None]
) -> None:
    recorded = make()
    domid = recorded.restorer.domid
    xl("unpause", str(domid))
    for _ in range(EPOCHS - 1):
        recorded.next()
    assert not recorded.domains.has_run(domid or 0)
    record_property("failover_s", recorded.start())
    assert xl("domid", NAME) == str(domid)


@BOTH
def test_replica_survives_xl_destroy(make: Callable[..., Recorded], *, shell: bool) -> None:
    recorded = make(shell=shell)
    xl("destroy", str(recorded.restorer.domid))
    recorded.next()
    assert recorded.restorer.prepare(recorded.replica) is None
    recorded.next()
    until(lambda: recorded.restorer.domid, "no new domain")
    recorded.next()
    recorded.start()


@BOTH
def test_replica_survives_a_failed_promotion(make: Callable[..., Recorded], *, shell: bool) -> None:
    recorded = make(shell=shell)
    recorded.replica.context = recorded.replica.context.replace(CONTEXT_MAGIC, bytes(4))
    with pytest.raises(CheckpointdError, match="Unable to restore HVM context"):
        recorded.restorer.start(recorded.info, recorded.replica)
    assert find(recorded.domains, recorded.info.uuid) is None
    recorded.next()
    recorded.start()


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGSTOP])
def test_failover_after_xl_is_killed_or_stopped_uses_a_new_xl(
    make: Callable[..., Recorded], record_property: Callable[[str, object], None], signum: signal.Signals
) -> None:
    recorded = make(limits=XlTimeouts(exit=10.0))
    os.kill(recorded.xl, signum)
    record_property("failover_with_move_s", recorded.start())


@pytest.mark.parametrize("point", ["secondary.mid-commit@2", "xl.before-unpause"])
def test_secondary_crash_leaves_the_guest_paused_and_a_restart_recovers(
    recording: Path, make: Callable[..., Recorded], tmp_path: Path, point: str
) -> None:
    crash_at(recording, tmp_path, point)
    before = tick_count()
    domains = LocalXenDomains(open_libs())
    uuid = _uuid(recording)
    if point == "secondary.mid-commit@2":
        until(lambda: find(domains, uuid) is None, "xl did not abort")
    else:
        until(lambda: (found := find(domains, uuid)) and found.name == NAME, "xl did not finish the restore")
        time.sleep(2)  # two ticks, if it were running
        found = find(domains, uuid)
        assert found is not None
        assert found.paused
    assert tick_count() == before
    domains.close()
    recorded = make()
    recorded.start()


@pytest.mark.parametrize("point", ["xl.stream-ended", "xl.finished", "xl.before-unpause", "xl.incoming-removed"])
def test_interrupted_failover_is_finished_after_a_restart(recording: Path, tmp_path: Path, point: str) -> None:
    crash_at(recording, tmp_path, point)
    before = tick_count()
    domains, activations = LocalXenDomains(open_libs()), FailoverLog(OwnershipStore(tmp_path))
    uuid = _uuid(recording)
    try:
        left = activations.load(uuid)
        assert left is not None
        domid = XenRestorer(domains, tmp_path / "incoming", activations).resume(left)
        until(lambda: tick_count() >= before + 2, "the guest does not run")
        found = find(domains, uuid)
        assert found is not None
        assert (found.domid, found.name, found.paused) == (domid, NAME, False)
    finally:
        if found := find(domains, uuid):
            domains.destroy(found.domid, LIMIT)
        domains.close()


def crash_at(recording: Path, folder: Path, point: str) -> None:
    """Run this file as a secondary that is killed at the failpoint."""
    done = subprocess.run(
        (sys.executable, __file__, str(recording), str(folder / "incoming")),
        env={**os.environ, "CHECKPOINTD_FAULTS": f"{point}=kill", "PYTHONPATH": os.pathsep.join(sys.path)},
        timeout=LIMIT,
        check=False,
    )
    assert done.returncode == -signal.SIGKILL


def _uuid(recording: Path) -> str:
    for event in StreamReader().feed(recording.read_bytes()[: 1 << 16]):
        assert isinstance(event.content, XlHeader)
        config = event.content.config()
        assert isinstance(config, dict)
        return str(config["c_info"]["uuid"])
    raise AssertionError("no header")


if __name__ == "__main__":
    secondary = Recorded(Path(sys.argv[1]), Path(sys.argv[2]))
    secondary.next()
    secondary.activations.begin(
        FailoverRecord(
            secondary.info.uuid, NAME, "", 2, secondary.replica.epoch or 0, FailoverPhase.RESTORING, boot_id()
        )
    )
    secondary.restorer.start(secondary.info, secondary.replica)
