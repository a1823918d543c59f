"""Differential tests against Xen's verify-stream-v2: it accepts our streams, and we reject what it rejects.

The verifier is pure Python and needs no Xen. deploy/setup unpacks it from Debian's package of Xen's tools.
"""

from __future__ import annotations

import os
import random
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from checkpointd.wire.stream import writer
from checkpointd.wire.stream.convert import Converter
from checkpointd.wire.stream.libxl import LIBXL_IDENT, XL_MAGIC, Emulator, EmulatorId, LibxlType
from checkpointd.wire.stream.reader import Record, StreamEvent
from checkpointd.wire.stream.records import OPTIONAL, PAGE_SIZE, Layer, RecordType
from checkpointd.wire.stream.remus import RemusStream
from checkpointd.wire.stream.verify import Shape, VerifyReport, verify
from tests.fuzz import fuzz_stream as fuzz
from tests.support import ROOT

pytestmark = pytest.mark.slow

UNPACKED = ROOT / ".state" / "xen-utils"
MUTANTS = 1000

# Runs the script's own read_stream() on each line "FORMAT PATH" of standard input, in one process:
# an interpreter for each of a thousand streams would take a minute.
DRIVER = """
import importlib.machinery, importlib.util, io, sys
loader = importlib.machinery.SourceFileLoader("verify_stream", sys.argv[1])
script = importlib.util.module_from_spec(importlib.util.spec_from_loader(loader.name, loader))
loader.exec_module(script)
script.quiet = True
for line in sys.stdin:
    form, path = line.rstrip("\\n").split(" ", 1)
    with open(path, "rb") as file:
        script.fin = io.BytesIO(file.read())
    print(script.read_stream(form))
"""


SAMPLES = fuzz.samples()
XTAB = 0xF << 60


class XenVerifier:
    def __init__(self, tree: Path) -> None:
        (self.script,) = tree.glob("usr/lib/xen-*/bin/verify-stream-v2")
        (library,) = tree.glob("usr/lib/xen-*/lib/python")
        self.environment = {**os.environ, "PYTHONPATH": str(library)}

    def verdict(self, path: Path, form: str) -> tuple[int, str]:
        """Exit code (0 accepted, 1 rejected, 2 the script failed) and what it printed."""
        done = subprocess.run(
            [sys.executable, "-B", self.script, "-i", path, "-f", form],
            env=self.environment,
            capture_output=True,
            text=True,
            check=False,
        )
        return done.returncode, done.stdout + done.stderr

    def verdicts(self, streams: list[tuple[str, Path]]) -> list[int]:
        lines = "".join(f"{form} {path}\n" for form, path in streams)
        done = subprocess.run(
            [sys.executable, "-B", "-c", DRIVER, self.script],
            env=self.environment,
            input=lines,
            capture_output=True,
            text=True,
            check=True,
        )
        return [int(line) for line in done.stdout.split()]


@pytest.fixture(scope="module")
def xen() -> XenVerifier:
    if not UNPACKED.is_dir():
        pytest.skip("needs Xen's verifier: run deploy/setup --test")
    return XenVerifier(UNPACKED)


def form_of(stream: bytes) -> str:
    """Return the stream's format, which Xen's verifier needs as an argument."""
    return {XL_MAGIC[:8]: "xl", LIBXL_IDENT: "libxl"}.get(stream[:8], "libxc")


# What Xen's verifier rejects although Xen's receivers take it.
FALSELY_REJECTED = (
    "hvm remus",  # stops after an epoch, without END, as every checkpointed stream does
    "pv remus",
    "libxl remus",  # keeps reading libxc records after CHECKPOINT
    "libxl remus closed",
    "libxl colo",
    "libxl xenstore",  # compares a byte of the data with a string
)


@pytest.mark.parametrize("name", [name for name in SAMPLES if name not in FALSELY_REJECTED])
def test_xen_accepts_samples(name: str, xen: XenVerifier, tmp_path: Path) -> None:
    path = tmp_path / "stream"
    stream = fuzz.join(SAMPLES[name])
    path.write_bytes(stream)
    code, output = xen.verdict(path, form_of(stream))
    assert code == 0, output


@pytest.mark.parametrize("name", FALSELY_REJECTED)
def test_xen_still_rejects_known_valid_streams(name: str, xen: XenVerifier, tmp_path: Path) -> None:
    path = tmp_path / "stream"
    stream = fuzz.join(SAMPLES[name])
    path.write_bytes(stream)
    assert xen.verdict(path, form_of(stream))[0] != 0
    assert verify([stream]).ok


def test_xen_accepts_written_image(xen: XenVerifier, tmp_path: Path) -> None:
    words = [pfn if pfn % 5 else 0xF << 60 | pfn for pfn in range(2500)]
    pages = bytes(PAGE_SIZE * sum(word < 1 << 60 for word in words))
    tail = fuzz.join(fuzz.hvm_epoch()[1:])
    path = tmp_path / "image"
    with path.open("wb") as file:
        writer.write_image(file, fuzz.join(fuzz.hvm_start()), [(words, pages)], tail)
    code, output = xen.verdict(path, "libxc")
    assert code == 0, output


def written(*, epochs: int) -> bytes:
    """Return a RemusStream of `epochs` epochs; for 0, a plain image."""
    parts: list[bytes] = []
    stream = RemusStream(lambda raw: parts.append(bytes(raw)))
    stream.begin('{"c_info": {"name": "sample"}}', fuzz.join(fuzz.hvm_start()))
    for number in range(1, max(1, epochs) + 1):
        stream.pages(fuzz.pages(0, 1, XTAB | 2, seed=number)[1])
        stream.zero(struct.pack("<600Q", *range(3, 603)))
        stream.unpopulated(struct.pack("<1500Q", *(XTAB | pfn for pfn in range(603, 2103))))
        tail = fuzz.join(fuzz.hvm_epoch(number)[1:])
        emulator = Emulator(EmulatorId.QEMU_UPSTREAM, 0, b"QEVM\0\0\0\3 and more").pack()
        devices = writer.record(LibxlType.EMULATOR_CONTEXT, emulator)
        if epochs:
            stream.end_epoch(tail, devices)
        else:
            stream.end(tail, devices)
    return b"".join(parts)


def test_xen_accepts_saved_guest(xen: XenVerifier, tmp_path: Path) -> None:
    path = tmp_path / "saved"
    path.write_bytes(written(epochs=0))
    code, output = xen.verdict(path, "xl")
    assert code == 0, output


def test_xen_accepts_libxc_layer_of_remus_stream(xen: XenVerifier, tmp_path: Path) -> None:
    events, fault = fuzz.read([written(epochs=3)])
    assert fault is None
    inner = [
        bytes(part) for event in events if event.position.layer is Layer.LIBXC for part in writer.encode(event.content)
    ]
    path = tmp_path / "recorded"
    path.write_bytes(b"".join(inner) + writer.record(RecordType.END))
    code, output = xen.verdict(path, "libxc")
    assert code == 0, output


@pytest.mark.parametrize("name", ["hvm", "pv", "hvm v2", "pv v2", "hvm remus closed", "libxl"])
@pytest.mark.parametrize("version", [2, 3])
def test_xen_accepts_converted_stream(name: str, version: int, xen: XenVerifier, tmp_path: Path) -> None:
    events, _ = fuzz.read([fuzz.join(SAMPLES[name])])
    converter = Converter(version)
    contents = [content for event in events for content in converter.convert(event.content)]
    path = tmp_path / "stream"
    stream = b"".join(bytes(part) for one in contents for part in writer.encode(one))
    path.write_bytes(stream)
    code, output = xen.verdict(path, form_of(stream))
    assert code == 0, output


def falsely_rejected(report: VerifyReport, events: list[StreamEvent]) -> bool:
    """Return whether the stream has a feature that Xen's verifier rejects although its receivers accept it."""
    records = [event.content for event in events if isinstance(event.content, Record)]
    return (
        any(one.layer is Layer.LIBXC and one.type & OPTIONAL for one in records)
        or (report.shape is Shape.CHECKPOINTED and Layer.LIBXL in report.formats)
        or (report.shape is Shape.CHECKPOINTED and not report.closed)
        or any(
            one.layer is Layer.LIBXL and one.type == LibxlType.EMULATOR_XENSTORE_DATA and len(one.body) > 8
            for one in records
        )
    )


def compare(xen: XenVerifier, folder: Path, count: int) -> tuple[list[str], int]:
    """Return the mutants that only Xen rejects, for no known reason, and the number that both reject."""
    # A sample that Xen's verifier rejects anyway cannot test a mutation.
    names = [name for name in SAMPLES if name not in FALSELY_REJECTED]
    corpus = list(SAMPLES.values())
    mutants, streams = [], []
    for number in range(count):
        rng = random.Random(f"differential/{number}")
        name = names[number % len(names)]
        mutants.append(fuzz.mutate(SAMPLES[name], corpus, rng))
        path = folder / str(number)
        path.write_bytes(mutants[-1])
        streams.append((form_of(mutants[-1]), path))
    verdicts = xen.verdicts(streams)

    missed, both = [], 0
    for data, (form, path), code in zip(mutants, streams, verdicts, strict=True):
        report = verify([data])
        if code and report.ok and not falsely_rejected(report, fuzz.read([data])[0]):
            missed.append(f"{form} {path.name}")
        both += bool(code) and not report.ok
    return missed, both


def test_verifier_rejects_what_xen_rejects(xen: XenVerifier, tmp_path: Path) -> None:
    missed, both = compare(xen, tmp_path, MUTANTS)
    assert not missed
    assert both > MUTANTS // 3  # else the mutants prove nothing


def test_comparison_detects_verifier_without_body_rules(
    xen: XenVerifier, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("checkpointd.wire.stream.rules._LIBXC", dict.fromkeys(RecordType, lambda _: ()))
    assert compare(xen, tmp_path, MUTANTS // 4)[0]
