"""`checkpointd restore` of Xen guests, with a fake xl: a recording cut anywhere, and every failure on the way."""

from __future__ import annotations

import json
import random
import struct
from pathlib import Path

import pytest

from checkpointd.hypervisor.xen.restore.receiver import XlReceiver
from checkpointd.snapshot.restore import Restore, run_restore, through_xl
from checkpointd.stream.bodies import TscInfo
from checkpointd.stream.libxl import Emulator, EmulatorId, LibxlType
from checkpointd.stream.reader import Reader
from checkpointd.stream.records import DomainType, RecordType
from checkpointd.stream.remus import RemusStream
from checkpointd.stream.scan import whole_epochs
from checkpointd.stream.writer import headers, record
from checkpointd.util.errors import HypervisorError, StreamError, UsageError
from tests.support.fakes.xl import FakeDomains

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
CONFIG = {"c_info": {"name": "web", "uuid": UUID}}
STATIC = headers(DomainType.HVM) + record(RecordType.STATIC_DATA_END)
PAGE = 4096
XTAB = 0xF << 60
EPOCHS = 3

Pages = dict[int, bytes]


def tail(epoch: int) -> bytes:
    tsc = TscInfo(0, 2_000_000, epoch, 0).pack()
    return record(RecordType.X86_TSC_INFO, tsc) + record(RecordType.HVM_CONTEXT, b"registers")


def devices(epoch: int) -> bytes:
    """The state of a device model, which `xl remus` records, too."""
    return record(LibxlType.EMULATOR_CONTEXT, Emulator(EmulatorId.QEMU_UPSTREAM, 0, b"%d" % epoch).pack())


def recording(seed: int = 7) -> tuple[bytes, list[Pages]]:
    """A stream, and the memory that it describes at each of its epochs."""
    rng = random.Random(seed)
    parts: list[bytes] = []
    memory: Pages = {}
    history = []
    stream = RemusStream(lambda octets: parts.append(bytes(octets)))
    stream.begin(json.dumps(CONFIG), STATIC)
    for epoch in range(1, EPOCHS + 1):
        data = {pfn: rng.randbytes(8) * 512 for pfn in rng.sample(range(100), 20)}
        body = struct.pack(f"<II{len(data)}Q", len(data), 0, *data) + b"".join(data.values())
        stream.pages(record(RecordType.PAGE_DATA, body))
        zeros = rng.sample(range(100, 120), 3)
        stream.zero(struct.pack("<3Q", *zeros))
        stream.gone(struct.pack("<Q", XTAB | 200 + epoch))
        stream.tail(tail(epoch), devices(epoch))
        stream.end_epoch()
        memory = memory | data | dict.fromkeys(zeros, bytes(PAGE))
        history.append(memory)
    return b"".join(parts), history


STREAM, HISTORY = recording()
ENDS: list[int] = []


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "rec"
    path.write_bytes(STREAM)
    with path.open("rb") as file:
        ENDS[:] = whole_epochs(file)
    return path


def restore(path: Path, domains: FakeDomains, *, paused: bool = False) -> tuple[int, str]:
    with path.open("rb") as file:
        return through_xl(Restore(source=path, paused=paused), file, CONFIG, domains, lambda done, total: None)


def test_the_last_epoch_of_a_recording_runs(path: Path, xen: FakeDomains) -> None:
    domid, name = restore(path, xen)
    assert (domid, name) == (1, "web")
    found = xen.the(UUID)
    assert (found["epochs"], found["pauses"]) == (1, 0), "further ones would be buffered whole"
    assert xen.pages(UUID) == HISTORY[-1]
    assert xen.devices(UUID) == devices(EPOCHS)


def test_it_stays_paused_if_it_is_to(path: Path, xen: FakeDomains) -> None:
    restore(path, xen, paused=True)
    found = xen.the(UUID)
    assert found["pauses"] == 1


def test_a_guest_that_has_grown_since_the_recording_began_has_room(path: Path, xen: FakeDomains) -> None:
    parts: list[bytes] = []
    stream = RemusStream(lambda octets: parts.append(bytes(octets)))
    config = {**CONFIG, "b_info": {"target_memkb": 400, "max_memkb": 4000}}
    stream.begin(json.dumps(config), STATIC)
    for epoch, pages in enumerate((range(100), range(600)), 1):
        stream.zero(struct.pack(f"<{len(pages)}Q", *pages))
        stream.tail(tail(epoch), devices(epoch))
        stream.end_epoch()
    path.write_bytes(b"".join(parts))
    with path.open("rb") as file:
        through_xl(Restore(source=path), file, config, xen, lambda done, total: None)
    assert len(xen.pages(UUID)) == 600


def test_a_guest_that_has_given_memory_up_does_not_get_it_back(path: Path, xen: FakeDomains) -> None:
    """If it got its maximum back, it could not grow any more."""
    parts: list[bytes] = []
    stream = RemusStream(lambda octets: parts.append(bytes(octets)))
    stream.begin(json.dumps(CONFIG), STATIC)
    stream.zero(struct.pack("<600Q", *range(600)))
    stream.tail(tail(1), devices(1))
    stream.end_epoch()
    stream.gone(struct.pack("<300Q", *(XTAB | pfn for pfn in range(200, 500))))
    stream.tail(tail(2), devices(2))
    stream.end_epoch()
    stream.zero(struct.pack("<2Q", 300, 301))
    stream.tail(tail(3), devices(3))
    stream.end_epoch()
    path.write_bytes(b"".join(parts))
    restore(path, xen)
    assert set(xen.pages(UUID)) == {*range(200), 300, 301, *range(500, 600)}


def test_a_guest_that_was_let_go_is_never_destroyed(
    path: Path, xen: FakeDomains, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever comes between the moment at which it runs and the end of the command."""
    release = XlReceiver.release

    def interrupted(receiver: XlReceiver) -> None:
        release(receiver)
        raise KeyboardInterrupt

    monkeypatch.setattr(XlReceiver, "release", interrupted)
    with pytest.raises(KeyboardInterrupt):
        restore(path, xen)
    found = xen.the(UUID)
    assert found["pauses"] == 0


@pytest.mark.parametrize("cut", [event.position.offset for event in Reader().feed(STREAM)] + [len(STREAM) - 1])
def test_a_cut_at_a_record_leaves_the_epoch_before_it(path: Path, xen: FakeDomains, cut: int) -> None:
    path.write_bytes(STREAM[:cut])
    whole = sum(end <= cut for end in ENDS)
    if not whole:
        with pytest.raises(StreamError, match=r"no whole epoch|cut off"):
            run_restore(Restore(source=path), lambda done, total: None)
        return
    restore(path, xen)
    assert xen.pages(UUID) == HISTORY[whole - 1]
    assert xen.devices(UUID) == devices(whole)


def test_an_xl_that_fails_leaves_no_domain(path: Path, xen: FakeDomains) -> None:
    xen.order("die-at-epoch", "1")
    with pytest.raises(HypervisorError, match=r"signal 9|code -9.*something broke"):
        restore(path, xen)
    assert xen.get(UUID) is None


def test_a_guest_that_lives_here_is_left_alone(path: Path, xen: FakeDomains) -> None:
    xen.put(UUID, domid=9, name="web", pauses=0)
    with pytest.raises(HypervisorError, match=r"domain 9 \(web\).*lives here"):
        restore(path, xen)
    assert xen.get(UUID) == {"domid": 9, "name": "web", "pauses": 0}


def test_damage_is_found_before_xl_is_started(path: Path, xen: FakeDomains) -> None:
    data = bytearray(STREAM)
    at = next(e.position.offset for e in Reader().feed(STREAM) if e.position.name == "PAGE_DATA")
    data[at + 12] = 1  # its reserved field
    path.write_bytes(data)
    xen.order("fail", "it was started")
    with pytest.raises(StreamError, match="reserved field"):
        restore(path, xen)


def test_an_image_is_left_to_xl(path: Path) -> None:
    parts: list[bytes] = []
    stream = RemusStream(lambda octets: parts.append(bytes(octets)))
    stream.begin(json.dumps(CONFIG), STATIC)
    stream.end(tail(1))
    path.write_bytes(b"".join(parts))
    with pytest.raises(UsageError, match=r"`xl restore .*/rec` starts it"):
        run_restore(Restore(source=path), lambda done, total: None)


@pytest.mark.parametrize("config", [[], {"checkpointd": {"uuid": 1}}])
def test_a_configuration_of_nobody_is_told(path: Path, config: object) -> None:
    parts: list[bytes] = []
    stream = RemusStream(lambda octets: parts.append(bytes(octets)))
    stream.begin(json.dumps(config), STATIC)
    stream.tail(tail(1), devices(1))
    stream.end_epoch()
    path.write_bytes(b"".join(parts))
    with pytest.raises(StreamError, match="configuration"):
        run_restore(Restore(source=path), lambda done, total: None)


def test_a_configuration_without_a_uuid_is_told(path: Path, xen: FakeDomains) -> None:
    with path.open("rb") as file, pytest.raises(StreamError, match="no UUID"):
        through_xl(Restore(source=path), file, {"c_info": {}}, xen, lambda done, total: None)
