"""Checks whether Xen's receivers would restore a stream: a pure state machine over the reader's events.

    report = verify(chunks)

It finds what Xen's verify-stream-v2 finds, without that tool's false rejections. It also checks order, missing or
repeated records, the framing of Remus epochs, the position of END, and truncation within an epoch. A checkpointed
stream may stop after a complete epoch, as all of them do in practice. docs/reference/stream.md summarizes the rules.

rules.py has the rules for single records. Findings are collected, in bounded memory, for as long as parsing can
continue.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum

from checkpointd.wire.stream.bodies import iter_words
from checkpointd.wire.stream.libxl import LibxlHeader, LibxlType, XlHeader
from checkpointd.wire.stream.reader import BrokenStreamError, Position, Record, StreamEvent, StreamReader
from checkpointd.wire.stream.records import (
    OPTIONAL,
    PFN_MASK,
    RECORD_HEADER,
    BytesLike,
    DomainHeader,
    DomainType,
    ImageHeader,
    Layer,
    RecordType,
    type_name,
)
from checkpointd.wire.stream.rules import ERROR, NOTE, Severity, header_faults, libxc_faults, libxl_faults

# Findings that are kept. Later ones are only counted, because a hostile stream could cause millions.
FINDINGS_MAX = 1000


@dataclass(frozen=True, slots=True)
class Finding:
    severity: Severity
    position: Position
    what: str

    def __str__(self) -> str:
        return f"{self.severity}: {self.position}: {self.what}"


class Shape(StrEnum):
    PLAIN = "plain"  # one image, closed by END
    CHECKPOINTED = "checkpointed"  # Remus or COLO: epochs, closed by CHECKPOINT


@dataclass(slots=True)
class VerifyReport:
    """The formats, counts and findings of a migration stream that verify() has read. `ok`: no finding is an ERROR."""

    formats: list[Layer] = field(default_factory=list)  # outermost first
    version: int | None = None  # of libxc
    domain_type: int | None = None
    shape: Shape = Shape.PLAIN
    closed: bool = False  # the stream has its outermost END
    complete_epochs: int = 0
    records: int = 0
    nbytes: int = 0
    errors: int = 0
    notes: int = 0
    findings: list[Finding] = field(default_factory=list)  # the first FINDINGS_MAX

    @property
    def ok(self) -> bool:
        return not self.errors


def verify(chunks: Iterable[BytesLike]) -> VerifyReport:
    """Read a stream, and return all findings. A stream that cannot be parsed is a finding, not an exception."""
    reader, verifier = StreamReader(), Verifier()
    try:
        for chunk in chunks:
            for event in reader.feed(chunk):
                verifier.event(event)
        reader.finish()
    except BrokenStreamError as error:
        verifier.broken(error)
    return verifier.finish(reader)


class Verifier:
    """Collects the findings of one stream in `report`. Call event() for each StreamEvent, then finish()."""

    def __init__(self) -> None:
        self.report = VerifyReport()
        self._broken = False
        self._libxc = _LibxcOrder(self)
        self._libxl: _LibxlOrder | None = None

    def event(self, event: StreamEvent) -> None:
        position, content = event.position, event.content
        if isinstance(content, Record):
            self.report.records += 1
            if content.layer is Layer.LIBXC:
                self._libxc.record(position, content)
                if self._libxl:
                    self._libxl.libxc_record(content)
            else:
                self.check_padding(position, content)
                for severity, what in libxl_faults(content.type, content.body):
                    self.found(severity, position, what)
                assert self._libxl is not None, "a libxl record comes after a libxl header"
                self._libxl.record(position, content)
            return
        for severity, what in header_faults(content):
            self.found(severity, position, what)
        match content:
            case XlHeader():
                self._format(Layer.XL)
            case LibxlHeader():
                self._format(Layer.LIBXL)
                self._libxl = _LibxlOrder(self)
            case ImageHeader():
                if Layer.XL in self.report.formats and not self._libxl:
                    self.found(ERROR, position, "a libxl stream should follow the xl header")
                self._format(Layer.LIBXC)
                self.report.version = content.version
                self._libxc = _LibxcOrder(self, content.version)
            case DomainHeader():
                self.report.domain_type = self._libxc.domain_type = content.type

    def broken(self, error: BrokenStreamError) -> None:
        """Record the error that has ended parsing."""
        self._broken = True
        self.found(ERROR, error.position, error.what)

    def finish(self, reader: StreamReader) -> VerifyReport:
        """Check how the stream ends, and return the complete report."""
        report = self.report
        report.nbytes = reader.offset + reader.trailing
        report.closed = reader.ended
        report.complete_epochs = reader.position.epoch - 1
        if reader.trailing:
            where = Position(reader.offset, None, 0, reader.position.epoch, "after the stream")
            self.found(ERROR, where, f"{reader.trailing} bytes follow the last END")
        elif not self._broken and not reader.ended:
            self._stopped(reader)
        return report

    def _stopped(self, reader: StreamReader) -> None:
        """Report an error for a stream that stops after a record and has no END, unless it stops between two epochs."""
        position, order = reader.position, self._libxl or self._libxc
        if order.between_epochs:
            return
        preceding = f"{self.report.complete_epochs} complete epochs precede it"
        if self.report.shape is Shape.PLAIN:
            what = "the stream stops here, without END"
        elif self._libxl and self._libxc.between_epochs:
            what = f"the stream stops in mid-epoch, before CHECKPOINT_END; {preceding}"
        else:
            what = f"the stream stops in mid-epoch, before CHECKPOINT; {preceding}"
        self.found(ERROR, position, what)

    def found(self, severity: Severity, position: Position, what: str) -> None:
        if severity is ERROR:
            self.report.errors += 1
        else:
            self.report.notes += 1
        if len(self.report.findings) < FINDINGS_MAX:
            self.report.findings.append(Finding(severity, position, what))

    def check_padding(self, position: Position, record: Record) -> None:
        if any(record.padding):
            self.found(ERROR, position, f"padding is not zero: {record.padding.hex()}")

    def _format(self, layer: Layer) -> None:
        if layer not in self.report.formats:
            self.report.formats.append(layer)


# Records that occur once, before STATIC_DATA_END.
_STATIC = (RecordType.X86_PV_INFO, RecordType.X86_CPUID_POLICY, RecordType.X86_MSR_POLICY)
_BEFORE_STATIC_END = (*_STATIC, RecordType.STATIC_DATA_END)
_VCPU = (
    RecordType.X86_PV_VCPU_BASIC,
    RecordType.X86_PV_VCPU_EXTENDED,
    RecordType.X86_PV_VCPU_XSAVE,
    RecordType.X86_PV_VCPU_MSRS,
)
_PV_ONLY = (*_VCPU, RecordType.X86_PV_INFO, RecordType.X86_PV_P2M_FRAMES, RecordType.SHARED_INFO)
_HVM_ONLY = (RecordType.HVM_CONTEXT, RecordType.HVM_PARAMS)
# Records of a PV guest that depend on an earlier record.
_NEEDS = {
    RecordType.X86_PV_P2M_FRAMES: RecordType.X86_PV_INFO,
    RecordType.SHARED_INFO: RecordType.X86_PV_INFO,
    RecordType.PAGE_DATA: RecordType.X86_PV_P2M_FRAMES,
    **dict.fromkeys(_VCPU, RecordType.PAGE_DATA),
}
_CLOSING = (RecordType.END, RecordType.CHECKPOINT)


class _LibxcOrder:
    """Checks the order of the records in one libxc stream. Remembers only the types seen so far."""

    def __init__(self, verifier: Verifier, version: int = 3) -> None:
        self._verifier = verifier
        self.version = version
        self.domain_type: int = DomainType.HVM
        self.between_epochs = False  # the last record was CHECKPOINT
        self._seen: set[int] = set()  # known types in the entire stream
        self._epoch: set[int] = set()  # known types, since the last CHECKPOINT
        self._vcpu0 = False  # its X86_PV_VCPU_BASIC was seen in this epoch
        self._reported: set[str] = set()  # findings that _once() has reported
        self._guest_width: int | None = None
        self._max_pfn: int | None = None  # PV: pfns beyond it are refused

    def record(self, position: Position, record: Record) -> None:
        verifier = self._verifier
        verifier.check_padding(position, record)
        faults = libxc_faults(record.type, record.body, version=self.version, guest_width=self._guest_width)
        for severity, what in faults:
            verifier.found(severity, position, what)

        checkpointed = RecordType.CHECKPOINT in self._seen
        if record.type & OPTIONAL and checkpointed:
            verifier.found(ERROR, position, "optional record in a buffered epoch: the receiver fails on it")
        if record.type in tuple(RecordType):
            self._order(position, RecordType(record.type))
            self._learn(position, record)
            if record.type in _CLOSING:
                self._close(position, RecordType(record.type), checkpointed=checkpointed)
            else:
                self._epoch.add(record.type)
            self._seen.add(record.type)
        self.between_epochs = record.type == RecordType.CHECKPOINT

    def _order(self, position: Position, kind: RecordType) -> None:
        found = self._verifier.found
        seen = self._seen
        static_done = RecordType.STATIC_DATA_END in seen

        if kind is RecordType.STATIC_DATA_END and static_done:
            found(ERROR, position, "occurs a second time; receivers accept it once")
        elif kind in _STATIC and kind in seen:
            found(ERROR, position, "occurs a second time: static records are sent once")
        elif kind in _STATIC and static_done:
            found(ERROR, position, "static record after STATIC_DATA_END")
        elif self.version >= 3 and not static_done and kind not in _BEFORE_STATIC_END:
            self._once(position, "no STATIC_DATA_END before it: a receiver of version 3 fails")

        if self.domain_type == DomainType.PV and kind in _HVM_ONLY:
            found(ERROR, position, "belongs to an HVM guest, but the domain header declares PV")
        if self.domain_type == DomainType.HVM and kind in _PV_ONLY:
            found(ERROR, position, "belongs to a PV guest, but the domain header declares HVM")
        elif self.domain_type == DomainType.PV:
            needed = _NEEDS.get(kind)
            if needed is not None and needed not in seen:
                self._once(position, f"no {needed.name} before it")
            if kind is RecordType.X86_PV_P2M_FRAMES and kind in seen:
                if RecordType.PAGE_DATA in seen:
                    found(ERROR, position, "occurs again after PAGE_DATA: the p2m cannot move")
                else:
                    found(NOTE, position, "occurs a second time; Xen's sender sends one")

    def _learn(self, position: Position, record: Record) -> None:
        """Store a PV guest's word size, highest pfn or presence of vcpu 0 if `record` has it, for later checks. Report
        an error if `record` is PAGE_DATA with a pfn beyond that highest one.
        """
        body = record.body
        if record.type == RecordType.X86_PV_INFO and len(body) == 8:
            self._guest_width = body[0]
        elif record.type == RecordType.X86_PV_P2M_FRAMES and len(body) >= 8:
            self._max_pfn = max(RECORD_HEADER.unpack_from(body)[1], self._max_pfn or 0)
        elif record.type == RecordType.X86_PV_VCPU_BASIC and len(body) > 8:
            self._vcpu0 |= RECORD_HEADER.unpack_from(body)[0] == 0
        elif record.type == RecordType.PAGE_DATA and self._max_pfn is not None and len(body) >= 8:
            count = RECORD_HEADER.unpack_from(body)[0]
            words = iter_words(body[8 : min(8 + 8 * count, len(body) // 8 * 8)])
            highest = max((word & PFN_MASK for word in words), default=0)
            if highest > self._max_pfn:
                self._verifier.found(ERROR, position, f"pfn {highest:#x} is beyond the p2m, up to {self._max_pfn:#x}")

    def _close(self, position: Position, kind: RecordType, *, checkpointed: bool) -> None:
        """Check, at a CHECKPOINT or END, whether a guest can be started from the epoch that ends here."""
        found = self._verifier.found
        if kind is RecordType.CHECKPOINT:
            self._verifier.report.shape = Shape.CHECKPOINTED
            if RecordType.VERIFY in self._seen:
                found(ERROR, position, "after VERIFY pages are only compared: the epoch is lost")
        elif checkpointed and self._epoch:
            names = ", ".join(type_name(kind) for kind in sorted(self._epoch))
            found(ERROR, position, f"END in mid-epoch: the receiver drops the epoch's records ({names})")
        if kind is RecordType.CHECKPOINT or not checkpointed:
            if self.domain_type == DomainType.HVM:
                needed = {"HVM_CONTEXT": RecordType.HVM_CONTEXT in self._epoch}
            elif self.domain_type == DomainType.PV:
                shared_info = RecordType.SHARED_INFO in self._epoch
                needed = {"SHARED_INFO": shared_info, "X86_PV_VCPU_BASIC of vcpu 0": self._vcpu0}
            else:
                needed = {}
            for name in (name for name, there in needed.items() if not there):
                found(ERROR, position, f"the epoch has no {name}: no guest can be started from it")
        self._epoch.clear()
        self._vcpu0 = False

    def _once(self, position: Position, what: str) -> None:
        if what not in self._reported:
            self._reported.add(what)
            self._verifier.found(ERROR, position, what)


class _LibxlOrder:
    """Checks the order of libxl's records around the libxc stream."""

    def __init__(self, verifier: Verifier) -> None:
        self._verifier = verifier
        self.between_epochs = False  # the last record was CHECKPOINT_END, or a CHECKPOINT_STATE that followed it
        self._contexts = 0
        self._checkpoint_open = False  # CHECKPOINT was seen, and its CHECKPOINT_END is outstanding
        self._tail: list[int] = []  # types of the emulator records since libxc's last CHECKPOINT or END; at most two

    def libxc_record(self, record: Record) -> None:
        self.between_epochs = False
        if record.type in _CLOSING:
            self._checkpoint_open = record.type == RecordType.CHECKPOINT
            self._tail = []

    def record(self, position: Position, record: Record) -> None:
        found = self._verifier.found
        kind = record.type
        between, self.between_epochs = self.between_epochs, False
        if kind == LibxlType.LIBXC_CONTEXT:
            self._contexts += 1
            if self._contexts > 1:
                found(ERROR, position, "occurs a second time: later epochs have no LIBXC_CONTEXT")
        elif kind == LibxlType.CHECKPOINT_STATE:
            if not between:
                found(ERROR, position, "belongs between two epochs, after CHECKPOINT_END")
            self.between_epochs = between
        elif not self._contexts:
            found(ERROR, position, "no LIBXC_CONTEXT before it")
        elif kind in (LibxlType.EMULATOR_XENSTORE_DATA, LibxlType.EMULATOR_CONTEXT):
            self._emulator(position, kind)
        elif kind == LibxlType.CHECKPOINT_END:
            if not self._checkpoint_open:
                found(ERROR, position, "no libxc CHECKPOINT before it")
            self.between_epochs = self._checkpoint_open
            self._checkpoint_open = False
        elif kind == LibxlType.END and self._checkpoint_open:
            found(ERROR, position, "END in mid-epoch: CHECKPOINT without CHECKPOINT_END")

    def _emulator(self, position: Position, kind: int) -> None:
        found = self._verifier.found
        if self._verifier.report.domain_type == DomainType.PV:
            found(ERROR, position, "a PV guest has no emulator: libxl fails on it")
        if kind in self._tail:
            found(ERROR, position, "occurs twice in one epoch")
        elif kind == LibxlType.EMULATOR_XENSTORE_DATA and self._tail:
            found(NOTE, position, "occurs after EMULATOR_CONTEXT; libxl sends it before")
        if kind not in self._tail:
            self._tail.append(kind)
