"""checkpointd stream: show, verify and copy files in Xen's migration stream format.

The JSON (--json) is an interface. `schema` increases when a field changes its meaning or is removed, but not when one
is added.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections import Counter

from checkpointd.cli import arguments
from checkpointd.cli.declaration import Kind, declare
from checkpointd.cli.result import Result
from checkpointd.util.errors import StreamError
from checkpointd.wire.stream import bodies, file_io
from checkpointd.wire.stream.convert import Converter
from checkpointd.wire.stream.libxl import LibxlHeader, LibxlType, XlHeader
from checkpointd.wire.stream.reader import BrokenStreamError, Content, Record, StreamReader
from checkpointd.wire.stream.records import PFN_MASK, DomainHeader, DomainType, ImageHeader, Layer, PageType, RecordType
from checkpointd.wire.stream.verify import Shape, Verifier, VerifyReport, verify
from checkpointd.wire.stream.writer import encode

SCHEMA = 1
RUNS_SHOWN = 8  # runs of pfns shown of one record; scattered pages make hundreds
KINDS_COUNTED = 64  # record types; twice the number that exist, but a hostile stream may contain 4 billion

DESCRIPTION = """\
Show, verify and copy files in Xen's migration stream format: libxc streams of version 2 and 3,
alone, in libxl's framing, or in a file of `xl save`. The format is detected automatically.

FILE may be - for standard input, and is decompressed if its name ends in .zst.
"""
FILE = "- is standard input; *.zst is decompressed"
COPY = """\
Decode a stream and encode it again. A valid stream is reproduced byte for byte, unless its
version is changed. OUT is replaced only after IN has been verified and completely written.
OUT may be - for standard output, and is compressed if its name ends in .zst.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)

    show = actions.add_parser(
        "show",
        help="list the records of a stream",
        description="List the records of a stream. Pages are summarized, never printed.",
    )
    show.add_argument("file", metavar="FILE", help=FILE)
    show.add_argument("--json", action="store_true", help="JSON lines, one per record; the last is a summary")

    check = actions.add_parser(
        "verify",
        help="check whether Xen would restore a stream",
        description="Check whether Xen would restore a stream. If not, print the errors and exit with code 1.",
    )
    check.add_argument("file", metavar="FILE", help=FILE)
    check.add_argument("--json", action="store_true", help="print the report as one JSON object")

    copy = actions.add_parser("copy", help="decode a stream and encode it", description=COPY)
    copy.add_argument("source", metavar="IN", help=FILE)
    copy.add_argument("target", metavar="OUT", help="- is standard output; *.zst is compressed")
    copy.add_argument(
        "--to-version",
        type=int,
        choices=(2, 3),
        help="write this version of the libxc stream (default: unchanged); 2 cannot carry the CPUID and MSR policies",
    )
    for each in (show, check, copy):
        declare(each, Kind.QUERY)


def run(args: argparse.Namespace) -> int:
    if args.action == "show":
        return run_show(args.file, args.result)
    if args.action == "verify":
        return run_verify(args.file, args.result)
    arguments.require_file(args, args.target)
    return run_copy(args.source, args.target, args.to_version)


# -- verify ----------------------------------------------------------------------------------------


def run_verify(path: str, result: Result) -> int:
    report = verify(file_io.read_chunks(path))
    if result.as_json:
        findings = [
            {
                "severity": finding.severity,
                "offset": finding.position.offset,
                "layer": finding.position.layer,
                "record": finding.position.record,
                "epoch": finding.position.epoch,
                "name": finding.position.name,
                "what": finding.what,
            }
            for finding in report.findings
        ]
        result.data = {"schema": SCHEMA, **summary(report), "findings": findings}
    elif report.ok:
        result.line(f"{path}: ok: {sentence(report)}")
    print_findings(path, report)
    return 0 if report.ok else StreamError.exit_code


def print_findings(path: str, report: VerifyReport) -> None:
    for finding in report.findings:
        print(f"{path}: {finding}", file=sys.stderr)
    if more := report.errors + report.notes - len(report.findings):
        print(f"{path}: and {more} more findings", file=sys.stderr)


def summary(report: VerifyReport) -> dict[str, object]:
    return {
        "ok": report.ok,
        "formats": report.formats,
        "version": report.version,
        "domain": domain_name(report.domain_type),
        "shape": report.shape,
        "closed": report.closed,
        "complete_epochs": report.complete_epochs,
        "records": report.records,
        "bytes": report.nbytes,
        "errors": report.errors,
        "notes": report.notes,
    }


def sentence(report: VerifyReport) -> str:
    if not report.formats:
        return f"no stream, {report.nbytes} bytes"
    formats = " in ".join(reversed(report.formats))
    end = "closed by END" if report.closed else "not closed by END"
    if report.shape is Shape.CHECKPOINTED:
        end = f"{report.complete_epochs} complete epochs, {end}"
        if not report.closed and report.ok:
            end += " (the usual end of a checkpointed stream)"
    return (
        f"{report.shape} stream, {formats}, version {report.version},"
        f" {domain_name(report.domain_type)} guest, {end},"
        f" {report.records} records, {report.nbytes} bytes"
    )


def domain_name(domain_type: int | None) -> str | None:
    return DomainType(domain_type).name if domain_type in tuple(DomainType) else None


# -- show ------------------------------------------------------------------------------------------


def run_show(path: str, result: Result) -> int:
    reader, verifier = StreamReader(), Verifier()
    counts: Counter[str] = Counter()
    pages = 0
    broken = None
    try:
        for chunk in file_io.read_chunks(path):
            for event in reader.feed(chunk):
                verifier.event(event)
                position, details = event.position, describe(event.content)
                kind = f"{position.layer} {position.name}"
                counts[kind if kind in counts or len(counts) < KINDS_COUNTED else "others"] += 1
                found = details.get("pages", 0)
                pages += found if isinstance(found, int) else 0
                if result.as_json:
                    where = {
                        "offset": position.offset,
                        "layer": position.layer,
                        "record": position.record,
                        "epoch": position.epoch,
                        "name": position.name,
                    }
                    print(json.dumps(where | details))
                else:
                    number = position.record or ""
                    print(
                        f"{position.offset:>14} {position.layer or '':5} {number:>6}"
                        f" {position.name:22} {text_of(details)}".rstrip()
                    )
        reader.finish()
    except BrokenStreamError as error:
        verifier.broken(error)
        broken = error
    report = verifier.finish(reader)
    if result.as_json:
        result.data = {"schema": SCHEMA, **summary(report), "pages": pages, "counts": counts}
    else:
        for name, count in counts.items():
            print(f"{count:>10}  {name}")
        print(f"{sentence(report)}, {pages} pages")
        if not report.ok and broken is None:
            print(f"{report.errors} errors: `checkpointd stream verify` lists them")
    if broken is not None:
        raise StreamError(
            f"{path}: {str(broken).rstrip('.')}. The stream is damaged or incomplete. Use another copy, or save the "
            "guest again."
        )
    return 0


def describe(content: Content) -> dict[str, object]:
    """Return what `show` prints of a header or record. Its size is bounded, however large the record is."""
    match content:
        case XlHeader():
            return {
                "mandatory_flags": content.mandatory_flags,
                "optional_flags": content.optional_flags,
                "config_bytes": len(content.optional_data),
            }
        case LibxlHeader():
            return {"version": content.version, "options": content.options}
        case ImageHeader():
            return {"version": content.version, "options": content.options}
        case DomainHeader():
            return {
                "domain": domain_name(content.type) or content.type,
                "page_shift": content.page_shift,
                "xen": f"{content.xen_major}.{content.xen_minor}",
            }
        case Record():
            return {"length": len(content.body), **describe_body(content)}


def describe_body(record: Record) -> dict[str, object]:
    """Return the main fields of a migration stream record's body, such as its vCPU ID; {} for other record types."""
    try:
        if record.layer is Layer.LIBXL:
            return describe_libxl(record)
        if record.type == RecordType.PAGE_DATA:
            return describe_pages(bodies.PageData.unpack(record.body))
        if record.type in VCPU:  # a copy of the state, which may be large, is not needed
            return {"vcpu": bodies.Vcpu.unpack(record.body[:8]).vcpu_id}
        if record.type not in DESCRIBED:
            return {}
        match bodies.decode(record.type, record.body):
            case bodies.PvInfo(guest_width=width, pt_levels=levels):
                return {"guest_width": width, "pt_levels": levels}
            case bodies.TscInfo() as tsc:
                return {"mode": tsc.mode, "khz": tsc.khz, "nsec": tsc.nsec}
    except StreamError:
        return {"malformed": True}
    return {}


DESCRIBED = (RecordType.X86_PV_INFO, RecordType.X86_TSC_INFO)
VCPU = (
    RecordType.X86_PV_VCPU_BASIC,
    RecordType.X86_PV_VCPU_EXTENDED,
    RecordType.X86_PV_VCPU_XSAVE,
    RecordType.X86_PV_VCPU_MSRS,
)


def describe_libxl(record: Record) -> dict[str, object]:
    if record.type == LibxlType.CHECKPOINT_STATE:
        return {"state": int.from_bytes(record.body[:4], "little")}
    if record.type in (LibxlType.EMULATOR_XENSTORE_DATA, LibxlType.EMULATOR_CONTEXT):
        if len(record.body) < 8:
            raise StreamError("too short for an emulator's id")
        return {"emulator": int.from_bytes(record.body[:4], "little")}
    return {}


def describe_pages(data: bodies.PageData) -> dict[str, object]:
    runs: list[list[int]] = []
    omitted = 0
    last = -2
    for word in bodies.iter_words(data.words):
        pfn = word & PFN_MASK
        if pfn != last + 1 and len(runs) == RUNS_SHOWN:
            omitted += 1
        elif pfn != last + 1:
            runs.append([pfn, pfn])
        elif not omitted:
            runs[-1][1] = pfn
        last = pfn
    types = {type_name(kind): count for kind, count in data.count_pages().types.items()}
    return {
        "entries": len(data.words) // 8,
        "pages": data.count_pages().pages,
        "types": types,
        "pfns": runs,
        **({"runs_omitted": omitted} if omitted else {}),
    }


def type_name(kind: int) -> str:
    return PageType(kind).name if kind in tuple(PageType) else f"reserved {kind}"


def text_of(details: dict[str, object]) -> str:
    parts = []
    for key, value in details.items():
        if key == "pfns" and isinstance(value, list):
            value = ",".join(f"{first:#x}-{last:#x}" for first, last in value)
        elif isinstance(value, dict):
            value = ",".join(f"{name}:{count}" for name, count in value.items())
        parts.append(f"{key}={value}")
    return " ".join(parts)


# -- copy ------------------------------------------------------------------------------------------


def run_copy(source: str, target: str, version: int | None) -> int:
    reader, verifier, converter = StreamReader(), Verifier(), Converter(version)
    with file_io.replacing(target) as sink:
        try:
            for chunk in file_io.read_chunks(source):
                for event in reader.feed(chunk):
                    verifier.event(event)
                    for content in converter.convert(event.content):
                        for raw in encode(content):
                            sink.write(raw)
            reader.finish()
        except BrokenStreamError as error:
            verifier.broken(error)
        report = verifier.finish(reader)
        print_findings(source, report)
        if not report.ok:  # an exception keeps the old OUT
            raise StreamError(
                f"{source} is invalid. {target} was not changed. See the findings above, and use another copy or save "
                "the guest again."
            )
    if converter.dropped:
        print(
            f"{target}: omitted {converter.dropped} policy records, which version 2 does not support."
            " The receiver derives the policies from the domain's configuration.",
            file=sys.stderr,
        )
    return 0
