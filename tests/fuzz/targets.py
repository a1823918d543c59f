"""A fuzz target for each parser of input from a guest, its device model, the network, a peer or etcd."""

from __future__ import annotations

import ctypes
import errno
import io
import mmap
import os
import random
import shlex
import socket
import struct
import subprocess
import tempfile
import time
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import cache
from types import SimpleNamespace
from typing import Any

from checkpointd import native
from checkpointd.cluster.reports import GuestReport, HostReport
from checkpointd.daemon import dispatch, http
from checkpointd.devices.block import nbd_transmission as nbd
from checkpointd.devices.block.geometry import Geometry
from checkpointd.devices.block.overlay import DiskOverlay, _Export
from checkpointd.devices.block.write_set import WriteSet
from checkpointd.devices.net.packet_feed import FeedRecord, RecordKind, decode_records
from checkpointd.ha import requests
from checkpointd.ha.schema import ClusterState
from checkpointd.hypervisor.base import PAGE_SIZE, AllowLists
from checkpointd.hypervisor.xen.colo.store_ring import StorePage
from checkpointd.hypervisor.xen.core import context
from checkpointd.hypervisor.xen.devices import virtio
from checkpointd.hypervisor.xen.drill.evidence import is_in_user_mode
from checkpointd.hypervisor.xen.toolstack.permissions import require_allowed
from checkpointd.native import patching, write_log
from checkpointd.native.checksums import PageChecksums
from checkpointd.secondary.receive.content import SECTIONS
from checkpointd.util import codec, syscalls
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.errors import CheckpointdError, HypervisorError, UsageError
from checkpointd.wire import device_state, frames, messages
from checkpointd.wire.compression import FrameCodec, ZstdCodec
from checkpointd.wire.frames import FrameError, Kind
from checkpointd.wire.versions import SUPPORTED
from tests.fuzz import fuzz_packets, fuzz_stream
from tests.support import ROOT
from tests.support.examples import device_states, protocol_frames, state_examples
from tests.support.oracles.device_state import FILE_HEADER, sections

# The CPU time that one input may take, with instrumentation, which makes Python tens of times slower.
SECONDS_PER_INPUT = 0.2
SECONDS_PER_BYTE = 100e-6
INPUT_MAX = 64 << 10  # bytes; fits into a socket's buffer

SEPARATOR = b"\xfe\xed"  # between the frames or the ZeroMQ parts of one input
DISK_BYTES, MARGIN, NR_PFNS = 4 << 20, 4096, 16
INFO = DomainInfo(state_examples.UUID, 4, "g", NR_PFNS, NR_PFNS, "xen", HostIdentity("b", 1, 1), {}, {"a": DISK_BYTES})
KEY = native.DigestKey(bytes(32))
Stub: Any = SimpleNamespace  # much faster than a Mock


@dataclass(frozen=True)
class Target:
    parse: Callable[[bytes], bool]  # returns whether the input was accepted
    seeds: list[bytes]
    errors: tuple[type[Exception], ...] = ()  # those that the parser's callers handle

    def accepts(self, data: bytes) -> bool:
        with suppress(*self.errors):
            return self.parse(data)
        return False

    def check(self, data: bytes, clock: Callable[[], float] = time.process_time) -> None:
        """Raise if the parser raises an unexpected error, or exceeds its CPU time."""
        for _ in range(3):  # one run may include an import or a garbage collection
            start = clock()
            self.accepts(data)
            if (seconds := clock() - start) <= SECONDS_PER_INPUT + SECONDS_PER_BYTE * len(data):
                return
        raise AssertionError(f"{len(data)} bytes took {seconds:.2f} s of CPU time")


TARGETS: dict[str, Target] = {}


def target(seeds: Iterable[bytes], *errors: type[Exception]) -> Callable[[Callable[[bytes], bool]], Target]:
    return lambda parse: TARGETS.setdefault(parse.__name__, Target(parse, list(seeds), errors))


@cache
def entry_points() -> ctypes.CDLL:
    """Compile entry_points.c with $FUZZ_CC, and load it."""
    common, xen = ROOT / "checkpointd/native/csrc", ROOT / "checkpointd/hypervisor/xen/csrc"
    backend = (xen / f"{name}.c" for name in ("qmp", "hypercall", "device_state"))
    sources = (ROOT / "tests/fuzz/entry_points.c", common / "write_log.c", *backend)
    compiler = shlex.split(os.environ.get("FUZZ_CC", "cc"))
    with tempfile.TemporaryDirectory() as temporary:
        library = f"{os.environ.get('FUZZ_DIR', temporary)}/entry_points.so"  # ASan reads the symbols from the file
        flags = ("-shared", "-fPIC", "-D_GNU_SOURCE=", f"-I{common}", f"-I{xen}")
        subprocess.run([*compiler, *flags, "-o", library, *sources], check=True)
        return ctypes.CDLL(library)


# ---------------------------------------------------------------- from a guest, its clients and its device model


@target(SEPARATOR.join(group[at : at + 5]) for group in fuzz_packets.samples() for at in (0, 5, 10))
def packets(data: bytes) -> bool:
    return fuzz_packets.check(data.split(SEPARATOR), random.Random(len(data))) > 0


NBD_REQUESTS = b"".join(
    nbd.REQUEST.pack(nbd.REQUEST_MAGIC, 0, command, 1, MARGIN + offset, 512) + b"x" * 512 * (command == nbd.WRITE)
    for command, offset in ((nbd.WRITE, 0), (nbd.WRITE_ZEROES, 512), (nbd.READ, 0), (nbd.TRIM, 1024), (nbd.FLUSH, 0))
)


@target([NBD_REQUESTS])
def nbd_server(data: bytes) -> bool:
    """The primary's server, its write log, and the secondary's merge of the records."""
    ours, theirs = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    with ours, theirs, open(syscalls.memfd_create("log"), "rb") as file:
        write_log.format_memory(file.fileno(), [DISK_BYTES], 2 << 20)
        with closing(write_log.WriteLog(file.fileno())) as log:
            log.start()
            entry_points().fuzz_nbd(file.fileno(), ours.fileno(), data, len(data), MARGIN)
            records = b"".join(log.take(log.close_epoch())[0])
    return not write_log.check_records(records, [DISK_BYTES]) and merge(records)


def merge(records: bytes) -> bool:
    writes, end = WriteSet(), 0
    writes.add_records("a", 0, records)
    for _, start, next_end in writes.spans():
        assert end <= start < next_end <= DISK_BYTES
        end = next_end
    return end > 0


@target([NBD_REQUESTS])
def disk_overlay(data: bytes) -> bool:
    base = Stub(geometry=lambda _: Geometry(64 << 10, 512), read_committed=lambda _, __, length: bytearray(length))
    connection = Stub(makefile=lambda _: io.BytesIO(data), sendall=len)
    with closing(DiskOverlay(base, 1 << 30)) as overlay:
        try:
            nbd.serve(connection, _Export(overlay, "a", base.geometry("a")), MARGIN)
        except OSError as error:
            if error.errno != errno.EPROTO:
                raise
        return overlay.fill > 0


@target([b'{"event": "a\\""}\n{"return": [{}], "id": 1}\n', b" " * 8150 + b'{"id": 1, "error": {"desc": "why"}}\n'])
def qmp(data: bytes) -> bool:
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            theirs.sendall(data)
        return not entry_points().fuzz_qmp(ours.fileno())


@target([b'{"return": [{"device": "d", "inserted": {"file": "a"}}]}\n' * 3], OSError, ValueError)
def qmp_resize(data: bytes) -> bool:
    virtio._resize(Stub(recv=io.BytesIO(data).read, sendall=len), {"a": 512})
    return True


def small_states() -> Iterator[bytes]:
    """Yield states with one section of each kind. The controller's is cut short after its used queues."""
    for state in device_states.recorded().values():
        found = dict(sections(state))
        for name in ("virtio-net", "virtio-scsi"):
            yield FILE_HEADER + found["timer"] + found["port92"] + found[name][:1100]


@target(b"\4\0" + state + SEPARATOR + state for state in small_states())
def qemu_state(data: bytes) -> bool:
    """A queue index, the base state, and the state with which it is audited."""
    base, _, saved = data[2:].partition(SEPARATOR)
    return bool(entry_points().fuzz_device_state(base, len(base), saved, len(saved), int.from_bytes(data[:2])))


# A page table that maps itself, the hypercall's argument, rsi, rdi, and the attributes of a 64-bit code segment.
@target([struct.pack("<Q4xI536xQQ320xI", 1, 1, 8, 7, 1 << 9)])
def hypercall(data: bytes) -> bool:
    data = data.ljust(2 * PAGE_SIZE, b"\0")
    return bool(entry_points().fuzz_hypercall(data, len(data)))


@target([bytes(2072)])
def xenstore_ring(data: bytes) -> bool:
    page = StorePage(memoryview(bytearray(data[:PAGE_SIZE].ljust(PAGE_SIZE, b"\0"))))
    page.consume(len(page.unread()))
    return page.send(b"request") | page.ends_with_request()


# A vCPU and its MSRs, and both with too short a body.
@target([struct.pack(f"<HHI{a}xHHI{b}x8x", 2, 0, a, 20, 0, b) for a, b in ((1032, 24), (0, 9))], HypervisorError)
def cpu_context(data: bytes) -> bool:
    with suppress(HypervisorError):
        is_in_user_mode(data)
    return bool(context.with_msrs_cleared(data, data))


# ---------------------------------------------------------------- from any host


@cache
def health_server() -> http.HealthServer:
    """Return a server that has its pages, but does not listen."""
    with closing(http.HealthServer("127.0.0.1", 0, metrics=str, live=list, ready=list)) as server:
        return server


@target([b"GET /metrics?a HTTP/1.1\r\nHost: a\r\n\r\n", b"HEAD http://[::1]/livez HTTP/1.0\r\n\r\n"])
def http_request(data: bytes) -> bool:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(data)
        theirs.shutdown(socket.SHUT_WR)
        http._Handler(ours, ("", 0), Stub(health=health_server()))
        ours.shutdown(socket.SHUT_WR)
        status = theirs.recv(12)[9:]
    assert status != b"500"
    return status == b"200"


# ---------------------------------------------------------------- from a peer or etcd

MESSAGES = [SEPARATOR.join(map(bytes.fromhex, parts)) for parts in protocol_frames.frames(SUPPORTED.newest).values()]
HEADERS = {header.kind: header for header in (frames.unpack(each.split(SEPARATOR)[0]) for each in MESSAGES)}


@target(MESSAGES, FrameError)
def wire_frames(data: bytes) -> bool:
    parts = data.split(SEPARATOR)
    with suppress(FrameError):
        frames.unpack_frames(parts)
    header, payload = frames.unpack_message(parts, frames.unpack(parts[0]).kind.channel)
    if header.kind is Kind.PART_END:
        frames.PartEnd.unpack(header, payload)
    elif header.kind is Kind.OUTPUT_ACK:
        frames.OutputAck.unpack(header, payload)
    return True


def framed(data: bytes, kinds: Container[Kind]) -> tuple[frames.Header, bytes]:
    """Return a frame whose kind is the first byte. Few mutations would keep a whole header valid. Raises FrameError."""
    if not data or data[0] not in kinds:
        raise FrameError("kind", "is unknown")
    header = replace(HEADERS[Kind(data[0])], length=len(data) - 1)
    frames.pack(header)  # checks the length
    return header, data[1:]


CONTROL = [
    messages.encode(m, session=protocol_frames.SESSION, term=protocol_frames.TERM) for m in protocol_frames.CONTROL
]


@target((bytes([frames.unpack(head).kind]) + b"".join(rest) for head, *rest in CONTROL), FrameError)
def control_messages(data: bytes) -> bool:
    messages.decode_payload(*framed(data, messages._KINDS.values()))
    return True


PAGES, DEVICES = fuzz_stream.pages(1, fuzz_stream.XTAB | 2)[1], fuzz_stream.EMULATOR[1]
CONTENT = [
    *protocol_frames.BULK.items(),
    (Kind.PAGES, PAGES),
    (Kind.COMPRESSED, FrameCodec().pack(Kind.PAGES, PAGES)),
    (Kind.CONTEXT, fuzz_stream.join(fuzz_stream.hvm_epoch()[1:])),
    *(device_state.encode(DEVICES, base, KEY, ZstdCodec()) for base in (b"", DEVICES)),
]


@cache
def image() -> memoryview:
    """Return a replica's memory. An inaccessible page follows it, because ASan does not check mappings."""
    memory = memoryview(mmap.mmap(-1, (NR_PFNS + 1) * PAGE_SIZE))
    assert ctypes.CDLL(None).mprotect(ctypes.c_void_p(native.address_of(memory[-PAGE_SIZE:])), PAGE_SIZE, 0) == 0
    return memory[:-PAGE_SIZE]


@target((bytes([kind]) + payload for kind, payload in CONTENT), FrameError, native.DeltaBaseError, HypervisorError)
def epoch_content(data: bytes) -> bool:
    """Each section of an epoch is checked, and then applied."""
    header, payload = framed(data, (*SECTIONS, Kind.COMPRESSED))
    kind, payload = FrameCodec().unpack(payload) if header.kind is Kind.COMPRESSED else (header.kind, payload)
    if SECTIONS[kind].check(payload, INFO):
        return False
    content = SECTIONS[kind].join([payload])
    address, populated, checksums = native.address_of(image()), native.Bitmap(NR_PFNS), PageChecksums(NR_PFNS)
    native.zero_pages(address, NR_PFNS, populated, struct.pack(f"<{NR_PFNS}Q", *range(NR_PFNS)))
    match kind:
        case Kind.PAGES:
            native.scatter(address, NR_PFNS, populated, payload, checksums)
        case Kind.DELTAS:
            for _, batch in patching.split_deltas(payload):
                patching.patch(address, batch, checksums)
            patching.BasePages((address, populated, checksums)).verify(payload, KEY)
        case Kind.ZERO:
            native.zero_pages(address, NR_PFNS, populated, payload)
        case Kind.UNPOPULATED:
            native.drop_pages(address, NR_PFNS, populated, payload)
        case Kind.AUDIT:
            native.audit(content, address, populated, KEY)
        case Kind.CONTEXT:
            context.CheckpointContext.parse(content)
        case Kind.DEVICES_DELTA:
            content.apply(DEVICES, KEY)
        case Kind.WRITES:
            merge(payload)
    return True


@target([FeedRecord(RecordKind.OUTPUT, 0, 1, 1, b"frame").encode() * 2], ValueError)
def packet_feed(data: bytes) -> bool:
    return bool(list(decode_records(data)))


@target(fuzz_stream.join(fuzz_stream.samples()[name]) for name in ("xl", "pv", "libxl colo"))
def migration_stream(data: bytes) -> bool:
    return fuzz_stream.check(data, random.Random(len(data)))


@target((path.read_bytes() for path in sorted(ROOT.glob("tests/support/data/xl_configs/*.json"))), HypervisorError)
def guest_config(data: bytes) -> bool:
    require_allowed(data.decode(errors="replace"), AllowLists(("*",), ("/",)))
    return True


REQUESTS = [each for each in vars(requests).values() if isinstance(each, type) and dispatch.Request in each.__mro__[1:]]
DISPATCHER = dispatch.Dispatcher(dict.fromkeys(REQUESTS, print), CheckpointdError)
ARGUMENTS = {"uuid": INFO.uuid, "term": 1}


@target((codec.dumps({"request": kind.__name__, "arguments": ARGUMENTS}) for kind in REQUESTS), UsageError)
def agent_request(data: bytes) -> bool:
    return bool(DISPATCHER.decode(data))


@target(
    [codec.dumps({"result": HostReport(guests={INFO.uuid: GuestReport()})}), dispatch.encode_error(UsageError("a"))],
    ValueError,
    CheckpointdError,
)
def agent_reply(data: bytes) -> bool:
    return bool(codec.decode(HostReport, dispatch.decode_reply(requests.Report(), data), lenient=True))


@target([codec.dumps(state_examples.CLUSTER)], codec.CodecError)
def etcd_values(data: bytes) -> bool:
    return bool(codec.loads(ClusterState, data, lenient=True))
