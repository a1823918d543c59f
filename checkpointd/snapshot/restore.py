"""Starts a guest from the last whole epoch of a recording, which a crash may have cut off anywhere."""

from __future__ import annotations

import json
import mmap
import os
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from checkpointd import native
from checkpointd.daemon.signals import ending_orderly
from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE
from checkpointd.hypervisor.xen.toolstack.adjust_config import with_room
from checkpointd.stream import scan
from checkpointd.stream.bodies import PageData, iter_words
from checkpointd.stream.libxl import XlHeader
from checkpointd.stream.reader import Reader, Record
from checkpointd.stream.rebuild import checked, rebuild
from checkpointd.stream.records import PFN_MASK, TYPE_SHIFT, TYPES_WITH_DATA, Layer, RecordType
from checkpointd.util.errors import HypervisorError, NoSuchDomainError, StreamError, UsageError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from checkpointd.hypervisor.xen.restore.receiver import Domains

PIECE = 1 << 20  # bytes of one read


@dataclass(frozen=True, slots=True, kw_only=True)
class Restore:
    """The options of `checkpointd restore`."""

    source: Path
    paused: bool = False
    namespace: str = "primary"
    run_dir: Path = Path()
    unsafe_untested_xen: bool = False


@dataclass(frozen=True, slots=True)
class Restored:
    domid: int
    name: str
    epochs: int  # whole epochs in the file; the guest was started from the last. 0: the file is one image
    left_over: int  # bytes behind that epoch, of one that was never finished


def run_restore(wanted: Restore, progress: Callable[[int, int], None]) -> Restored:
    """Start a guest from the last whole epoch of a file. `progress` is called with the bytes that are done and with all
    bytes. Raises UsageError, StreamError, HypervisorError.
    """
    native.self_test()
    path = wanted.source
    try:
        file = path.open("rb")
    except OSError as error:
        raise UsageError(f"{path}: cannot be opened: {error.strerror}") from error
    with file, ending_orderly():
        try:
            found = scan.survey(file)
            config = _configuration(file)
        except StreamError as error:
            raise StreamError(f"{path}: {error}") from error
        ours = config.get("checkpointd")
        if found.plain and not ours:
            raise UsageError(f"{path} is one image, not a recording: `xl restore {path}` starts it")
        if not found.epochs and not found.plain:
            raise StreamError(
                f"{path} holds no whole epoch: its recording, or its copy, ended within the first one "
                f"({found.octets} bytes), so there is nothing that a guest could be started from"
            )
        end = found.octets if found.plain else found.end
        if ours:
            domid, name = _restore_embedded(wanted, file, end, ours)
            progress(end, end)
        else:
            domid, name = _restore_xen(wanted, file, config, progress)
    return Restored(domid, name, found.epochs, found.octets - end)


def _configuration(file: BinaryIO) -> dict[str, Any]:
    """Return the guest's configuration, which is in the xl header at the start of the file. Raises StreamError."""
    reader = Reader()
    file.seek(0)
    while piece := file.read(PIECE):
        for event in reader.feed(piece):
            if isinstance(event.content, XlHeader):
                config = event.content.config()
                if isinstance(config, dict):
                    return config
            raise StreamError("there is no configuration before the stream, to build a domain from")
    raise StreamError("it is cut off within its configuration")


def _pieces(file: BinaryIO, start: int, end: int) -> Iterator[bytes]:
    file.seek(start)
    for at in range(start, end, PIECE):
        yield file.read(min(PIECE, end - at))


def _restore_embedded(wanted: Restore, file: BinaryIO, end: int, config: Any) -> tuple[int, str]:
    from checkpointd.hypervisor.embedded.domain_dir import parse_info
    from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor

    try:
        info = parse_info(config)
        size = info.nr_pfns * PAGE_SIZE
    except (TypeError, KeyError, ValueError) as error:
        raise StreamError(f"{wanted.source}: its configuration is no guest's: {error}") from error
    hypervisor = EmbeddedHypervisor(wanted.namespace, wanted.run_dir)
    _refuse_second(hypervisor, info.uuid)
    memory = os.memfd_create(f"checkpointd-{info.uuid}", os.MFD_CLOEXEC)
    try:
        os.ftruncate(memory, size)
        with mmap.mmap(memory, size) as image:
            try:
                built = rebuild(_pieces(file, 0, end), native.address_of(image), info.nr_pfns)
            except StreamError as error:
                raise StreamError(f"{wanted.source}: {error}") from error
        incoming = hypervisor.prepare(info, memory)
        started = incoming.start(built.context, built.devices, built.populated, paused=wanted.paused)
    finally:
        os.close(memory)
    return started.domid, started.name


def _refuse_second(hypervisor: Any, uuid: str) -> None:
    try:
        found = hypervisor.find(uuid=uuid)
    except NoSuchDomainError:
        return
    raise HypervisorError(f"domain {found.domid} ({found.name}) with UUID {uuid} lives here: two of them cannot")


def _restore_xen(
    wanted: Restore, file: BinaryIO, config: dict[str, Any], progress: Callable[[int, int], None]
) -> tuple[int, str]:
    from checkpointd.hypervisor.xen import lib
    from checkpointd.hypervisor.xen.restore.domains import Domains

    domains = Domains(lib.open_libs(untested=wanted.unsafe_untested_xen))
    try:
        return through_xl(wanted, file, config, domains, progress)
    finally:
        domains.close()


def through_xl(
    wanted: Restore, file: BinaryIO, config: dict[str, Any], domains: Domains, progress: Callable[[int, int], None]
) -> tuple[int, str]:
    """Start the guest by feeding the file to `xl migrate-receive`. Returns domid and name.

    xl applies the first epoch while it arrives, but buffers each later one whole, in dom0's memory. So all epochs are
    sent as one: the records from CHECKPOINT to CHECKPOINT_END are left out, except those of the last epoch.
    """
    from checkpointd.hypervisor.xen.restore.receiver import XlReceiver

    try:
        uuid = str(config["c_info"]["uuid"])
    except (TypeError, KeyError) as error:
        raise StreamError(f"{wanted.source}: its configuration names no UUID") from error
    ends = list(scan.whole_epochs(file))
    content = _check(wanted, file, ends[-1])
    begin, had = content.header, content.had
    receiver = XlReceiver(domains, uuid)
    try:
        receiver.start()
        receiver.feed(XlHeader.with_config(with_room(json.dumps(config), had.count())).pack())
        receiver.hold()  # until xl has made the domain: more input would wait for that, and xl would look stuck
        for seal, end in zip(content.seals, ends, strict=True):
            for piece in _pieces(file, begin, seal):
                receiver.feed(piece)
            progress(begin := end, ends[-1])
        receiver.seal(b"".join(_pieces(file, content.seals[-1], ends[-1])))
        domid = receiver.finish()
        receiver.shrink(had.without(content.has), content.has.count())
    except BaseException:
        receiver.abort()
        raise
    if not wanted.paused:
        receiver.release()  # it runs from here on: whatever fails, nothing destroys it
    return domid, str(config["c_info"].get("name", ""))


class _Pages:
    """A set of pfns, with a bit for each page."""

    def __init__(self) -> None:
        self._extents: defaultdict[int, int] = defaultdict(int)

    def add(self, pfn: int) -> None:
        self._extents[pfn // EXTENT_PAGES] |= 1 << pfn % EXTENT_PAGES

    def discard(self, pfn: int) -> None:
        self._extents[pfn // EXTENT_PAGES] &= ~(1 << pfn % EXTENT_PAGES)

    def count(self) -> int:
        return sum(map(int.bit_count, self._extents.values()))

    def without(self, others: _Pages) -> Iterator[list[int]]:
        """Yield the pfns that are not in `others`, some at a time."""
        for extent, bits in self._extents.items():
            left = bits & ~others._extents[extent]
            if left:
                yield [extent * EXTENT_PAGES + i for i in range(EXTENT_PAGES) if left >> i & 1]


@dataclass(slots=True)
class _Content:
    """A recording that _check() has found to be sound."""

    header: int = 0  # length of the xl header in bytes
    seals: list[int] = field(default_factory=list)  # where the CHECKPOINT of each epoch begins
    had: _Pages = field(default_factory=_Pages)  # all pages that the guest ever had: xl will want memory for them
    has: _Pages = field(default_factory=_Pages)  # the pages that the guest has in the last epoch


def _check(wanted: Restore, file: BinaryIO, end: int) -> _Content:
    """Check the whole file before a domain is made, because a receiver that fails in an epoch leaves half a domain.
    `end`: where the last whole epoch ends.
    """
    content = _Content()
    try:
        for event in checked(_pieces(file, 0, end)):
            match event.content:
                case XlHeader() as found:
                    content.header = len(found.pack())
                case Record(Layer.LIBXC, RecordType.CHECKPOINT):
                    content.seals.append(event.position.offset)
                case Record(Layer.LIBXC, RecordType.PAGE_DATA, body):
                    for word in iter_words(PageData.unpack(body).words):
                        pfn = word & PFN_MASK
                        if word >> TYPE_SHIFT in TYPES_WITH_DATA:
                            content.had.add(pfn)
                            content.has.add(pfn)
                        else:
                            content.has.discard(pfn)
    except StreamError as error:
        raise StreamError(f"{wanted.source}: {error}") from error
    return content
