"""The xl restorer with the real xl, on epochs of a real guest: what the unit test tries on a fake one."""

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
from checkpointd.hypervisor.base import DomainInfo, HostIdentity
from checkpointd.hypervisor.xen.lib import open_libs
from checkpointd.hypervisor.xen.restore.domains import DomainEntry, LocalXenDomains
from checkpointd.hypervisor.xen.restore.receiver import XlTimeouts
from checkpointd.hypervisor.xen.restore.restorer import XlRestorer
from checkpointd.native import DigestKey
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.receive.content import CONTEXT, PAGES, Part
from checkpointd.secondary.replica import Replica
from checkpointd.stream.files import read_chunks
from checkpointd.stream.libxl import XlHeader
from checkpointd.stream.reader import Record, StreamReader
from checkpointd.stream.records import DomainHeader, ImageHeader, Layer, RecordType
from checkpointd.stream.writer import encode
from checkpointd.util.proc import boot_id
from tests.support import recorder
from tests.support.fakes.parts import part
from tests.support.lab.guests import Guest, ticks

NAME = "xl-restorer"
EPOCHS = 4
LIMIT = 240.0  # s, for what takes one or two where nobody else needs the processors
LOOK = 0.2  # s between two looks at what nothing announces
# xenconsoled opens a log under the name that the domain has when it sees it first.
CONSOLES = [Path(f"/var/log/xen/console/guest-{name}.log") for name in (NAME, f"{NAME}--incoming")]
NR_PFNS = 1 << 20  # 4 GiB of pfn space: a small PVH guest has its last pages right below it
EPOCH_MEMORY = 1 << 28


def xl(*words: str) -> str:
    done = subprocess.run(["xl", *words], capture_output=True, text=True, timeout=LIMIT)
    assert done.returncode == 0, f"xl {' '.join(words)}: {done.stderr}"
    return done.stdout.strip()


def until(true: Callable[[], object], what: str) -> float:
    """Seconds that it took."""
    began = time.monotonic()
    while not true():
        assert time.monotonic() - began < LIMIT, what
        time.sleep(LOOK)
    return time.monotonic() - began


def said() -> int:
    """Ticks of the guest's consoles so far; none of them found its memory damaged."""
    found = [tick for console in CONSOLES if console.exists() for tick in ticks(console.read_text(errors="replace"))]
    assert all(tick.ok for tick in found), "the guest's memory is damaged"
    return len(found)


@pytest.fixture(scope="module")
def recording(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The first epochs of a guest that checks its own memory; the guest is gone."""
    folder = tmp_path_factory.mktemp("recording")
    config, file = folder / "guest.cfg", folder / "recording.xl"
    config.write_text(Guest(NAME, memory=96, pages=256, rate=200).config())
    for console in CONSOLES:
        console.unlink(missing_ok=True)
    xl("create", "-q", str(config))
    try:
        until(lambda: said() >= 2, "the guest does not come up")
        command = [sys.executable, "-m", recorder.__name__, xl("domid", NAME), str(file), "0.5", str(EPOCHS)]
        subprocess.run(command, env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}, timeout=LIMIT, check=True)
    finally:
        subprocess.run(["xl", "destroy", NAME], timeout=LIMIT, check=False)
    yield file
    file.unlink()


class Recorded:
    """A standby's replica that takes in one recorded epoch after the other."""

    def __init__(self, file: Path, notes: Path, limits: XlTimeouts | None = None) -> None:
        self._parts = self._read(file)
        self.config = ""
        self.static = b""
        first = next(self._parts)
        uuid = json.loads(self.config)["c_info"]["uuid"]
        host = HostIdentity("lab", 0, 0)
        self.info = DomainInfo(uuid, 1, NAME, NR_PFNS, 24576, "xen", host, {"xl": self.config})
        self.domains = LocalXenDomains(open_libs())
        self.replica = Replica(uuid, NR_PFNS, Budget(EPOCH_MEMORY))
        self.activations = FailoverLog(OwnershipStore(notes.parent))
        self.restorer = XlRestorer(self.domains, notes, self.activations, limits=limits)
        self.restorer.set_guest(self.info, self.static)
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
        self.replica.admit(made)
        self.replica.commit(made, DigestKey(bytes(32)))
        self.restorer.committed(self.replica)

    def next(self) -> None:
        """Commit the next epoch, and wait until xl has applied it."""
        self._commit(next(self._parts))
        self.applied()

    def applied(self) -> None:
        def so() -> bool:
            assert not self.restorer.alarm, self.restorer.alarm
            return self.restorer.status().applied_epoch == self.replica.epoch

        until(so, "not applied")

    @property
    def xl(self) -> int:
        feed = self.restorer._feed
        assert feed is not None
        assert feed.receive._process is not None
        return feed.receive._process.pid

    def start(self) -> float:
        """Seconds from the order to the release of the guest, which then runs on and finds its memory right."""
        before = said()
        began = time.monotonic()
        self.restorer.start(self.info, self.replica, paused=False)
        took = time.monotonic() - began
        found = find(self.domains, self.info.uuid)
        assert found is not None
        assert (found.name, found.paused) == (NAME, False)
        until(lambda: said() >= before + 2, "it does not run")
        return took

    def close(self) -> None:
        self.restorer.discard()
        if found := find(self.domains, self.info.uuid):
            self.domains.destroy(found.domid, LIMIT)
        self.replica.close()
        self.domains.close()


def find(domains: LocalXenDomains, uuid: str) -> DomainEntry | None:
    return next(iter(domains.all_of(uuid)), None)


@pytest.fixture
def make(recording: Path, tmp_path: Path) -> Iterator[Callable[..., Recorded]]:
    with ExitStack() as made:
        yield lambda limits=None: made.enter_context(closing(Recorded(recording, tmp_path / "notes", limits)))


def test_a_warm_activation_runs_the_guest(
    make: Callable[..., Recorded], record_property: Callable[[str, object], None]
) -> None:
    recorded = make()
    recorded.applied()
    for _ in range(EPOCHS - 1):
        recorded.next()
    held = find(recorded.domains, recorded.info.uuid)
    assert held is not None
    assert (held.name, held.paused) == (f"{NAME}--incoming", True)
    record_property("warm_activation_s", recorded.start())


@pytest.mark.parametrize("blow", [signal.SIGKILL, signal.SIGSTOP])
def test_an_xl_that_is_lost_is_replaced_at_the_activation(
    make: Callable[..., Recorded], record_property: Callable[[str, object], None], blow: signal.Signals
) -> None:
    recorded = make(XlTimeouts(exit=10.0))
    recorded.applied()
    os.kill(recorded.xl, blow)
    record_property("activation_from_image_s", recorded.start())


@pytest.mark.parametrize("point", ["xl.pages@9", "xl.after-seal", "xl.before-seal@2", "xl.before-release"])
def test_our_death_leaves_the_guest_paused_and_the_next_life_goes_on(
    recording: Path, make: Callable[..., Recorded], tmp_path: Path, point: str
) -> None:
    die(recording, tmp_path, point)
    before = said()
    domains = LocalXenDomains(open_libs())
    uuid = _uuid(recording)
    if point == "xl.pages@9":
        until(lambda: find(domains, uuid) is None, "xl has not given up")
    else:
        until(lambda: (found := find(domains, uuid)) and found.name == NAME, "xl has not finished it")
        time.sleep(2)  # two of its ticks, if it ran
        found = find(domains, uuid)
        assert found is not None
        assert found.paused
    assert said() == before
    domains.close()
    recorded = make()
    recorded.applied()
    recorded.start()


@pytest.mark.parametrize("point", ["xl.sealed", "xl.finished", "xl.before-release", "xl.unnoted"])
def test_an_activation_that_we_die_in_is_finished_by_the_next_life(recording: Path, tmp_path: Path, point: str) -> None:
    die(recording, tmp_path, point)
    before = said()
    domains, activations = LocalXenDomains(open_libs()), FailoverLog(OwnershipStore(tmp_path))
    uuid = _uuid(recording)
    try:
        left = activations.load(uuid)
        assert left is not None
        domid = XlRestorer(domains, tmp_path / "notes", activations).resume(left)
        until(lambda: said() >= before + 2, "it does not run")
        found = find(domains, uuid)
        assert found is not None
        assert (found.domid, found.name, found.paused) == (domid, NAME, False)
    finally:
        if found := find(domains, uuid):
            domains.destroy(found.domid, LIMIT)
        domains.close()


def die(recording: Path, folder: Path, point: str) -> None:
    """A process like ours is killed at this point."""
    done = subprocess.run(
        (sys.executable, __file__, str(recording), str(folder / "notes")),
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
    life = Recorded(Path(sys.argv[1]), Path(sys.argv[2]))
    life.applied()
    life.next()
    life.activations.begin(
        FailoverRecord(life.info.uuid, NAME, "", 2, life.replica.epoch or 0, FailoverPhase.FEEDING, boot_id())
    )
    life.restorer.start(life.info, life.replica, paused=False)
