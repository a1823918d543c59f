"""The parser of QEMU's device state, and the comparison of the audit, with states that real QEMUs have saved."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable
from typing import Any

import pytest
from cffi import FFI

from tests.support.examples.device_states import INDEXES, recorded
from tests.support.fakes.library import XEN, compile_library, declared
from tests.support.oracles.device_state import FILE_HEADER, index_offset, sections
from tests.support.rigs.virtio_guest import NIC, QUEUE_BYTES, SCSI, ring_addresses
from tests.support.rigs.virtio_qemu import Space

STATES = recorded()
SIZES = {"7.2": (256, 256, 64, 256, 256, 256), "10.0": (1024,) * 6}  # of the queues
DESCRIPTORS = [NIC.rings + number * QUEUE_BYTES for number in range(6)]
PARSED, UNKNOWN_DEVICE, DRIVER = range(3)  # enum xen_parse_result
MSIX_TABLE = 4 + 256 + 16  # its offset in a virtio device's data: after a version, the PCI configuration and INTx


class Parser:
    def __init__(self, ffi: Any, lib: Any) -> None:
        self._ffi, self._lib = ffi, lib
        self.layout = ffi.new("struct xen_device_layout *")

    def _buffer(self, state: bytes | bytearray) -> Any:
        return self._ffi.from_buffer("uint8_t[]", state)

    def parse(self, state: bytes | bytearray) -> tuple[int, str]:
        """Return the result, and the name of the refused section."""
        result = self._lib.xen_state_parse(self._buffer(state), len(state), self.layout)
        return result, bytes(self._ffi.string(self.layout.refused)).decode()

    @property
    def queues(self) -> list[Any]:
        return list(self.layout.queues[0 : self.layout.nr_queues])

    def set_index(self, state: bytearray, queue: int, index: int) -> None:
        self._lib.xen_state_set_index(self._buffer(state), self.layout.queues + queue, index)

    def difference(self, predicted: bytes | bytearray, saved: bytes | bytearray) -> str | None:
        """Return the name of the first section that differs, for the layout that was parsed last."""
        name, ours = self._ffi.new("char[]", len(self.layout.refused)), self._buffer(bytearray(predicted))
        if self._lib.xen_state_matches(ours, len(predicted), self.layout, self._buffer(saved), len(saved), name):
            return None
        return bytes(self._ffi.string(name)).decode()


@pytest.fixture(scope="module")
def parser(tmp_path_factory: pytest.TempPathFactory) -> Parser:
    shared = XEN / "interposer.h"
    header = re.sub("#include.*", "", (XEN / "device_state.h").read_text(encoding="ascii"))
    source = (
        declared["constants"](shared.read_text(encoding="ascii")) + declared["struct"]("xen_doorbell", shared) + header
    )
    ffi = FFI()
    ffi.cdef(subprocess.check_output(["cc", "-E", "-P", "-"], input=source, text=True))
    library = compile_library(tmp_path_factory.mktemp("parser") / "device_state.so", [XEN / "device_state.c"])
    return Parser(ffi, ffi.dlopen(str(library)))


@pytest.fixture(params=STATES)
def release(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def state(release: str) -> bytes:
    return STATES[release]


def data_of(state: bytes, name: str) -> range:
    """Return the offsets of a section's data."""
    section = dict(sections(state))[name]
    start = state.index(section)
    return range(start + 6 + section[5] + 8, start + len(section))


def changed(state: bytes, at: int, bits: int) -> bytes:
    return state[:at] + bytes([state[at] ^ bits]) + state[at + 1 :]


def section(name: str) -> bytes:
    return b"\4\0\0\0\x63" + bytes([len(name)]) + name.encode() + bytes(7) + b"\1data"


def offsets_in(state: bytes, name: str) -> dict[str, int]:
    """Return the offsets of some fields of a virtio device, which has four MSI-X vectors (virtio_save() in QEMU)."""
    data = data_of(state, name).start
    capability = state[data + 4 + 0x34]
    while state[data + 4 + capability] != 0x11:
        capability = state[data + 4 + capability + 1]
    status = data + MSIX_TABLE + 4 * 16 + 1 + 2  # after the table, the pending bits and the configuration's vector
    masks = {f"mask {vector}": data + MSIX_TABLE + 16 * vector + 12 for vector in range(4)}
    return {"msix": data + 4 + capability + 3, "status": status, "isr": status + 1, **masks}


# -------------------------------------------------------------------- parsing


def test_parse_finds_the_rings_indexes_and_doorbells(parser: Parser, release: str, state: bytes) -> None:
    assert parser.parse(state) == (PARSED, "")
    geometry = list(zip(DESCRIPTORS, SIZES[release], strict=True))
    assert [(each.available - 2, each.used - 2) for each in parser.queues] == [ring_addresses(*q) for q in geometry]
    assert [each.index_at for each in parser.queues] == [index_offset(state, *queue) for queue in geometry]
    assert tuple(each.index for each in parser.queues) == INDEXES
    assert [number for number, each in enumerate(parser.queues) if each.has_requests] == [1, 2, 3, 5]
    assert [number for number, each in enumerate(parser.queues) if each.changes_state] == [2, 3, 4]
    assert [(each.kind, each.first, each.length) for each in parser.layout.doorbells if each.length] == [
        (Space.PORT, NIC.ports + 16, 1),
        (Space.PORT, SCSI.ports + 16, 1),
        (Space.MEMORY, SCSI.modern + 0x3000, 0x1000),
    ]


@pytest.mark.parametrize("queue", range(6))
def test_no_index_is_mistaken_for_a_section_header(parser: Parser, state: bytes, queue: int) -> None:
    """A header begins with the byte 4."""
    for index in (*range(0x400, 0x500, 0x7F), *range(4, 1 << 16, 0x3300), 0xFFFF):
        predicted = bytearray(state)
        parser.parse(state)
        parser.set_index(predicted, queue, index)
        assert parser.difference(predicted, predicted) is None
        assert parser.parse(predicted) == (PARSED, ""), index
        assert tuple(each.index for each in parser.queues) == (*INDEXES[:queue], index, *INDEXES[queue + 1 :])


@pytest.mark.parametrize("name", ["uhci", "0000:00:05.0/hda-audio", "0000:00:05.0/virtio-rng", "ide2", "id", "x" * 200])
def test_unknown_section_is_refused_wherever_it_is(parser: Parser, state: bytes, name: str) -> None:
    parts = [data for _, data in sections(state[:-1])]
    for position in range(len(parts) + 1):
        extended = b"".join([FILE_HEADER, *parts[:position], section(name), *parts[position:], b"\0"])
        assert parser.parse(extended) == (UNKNOWN_DEVICE, name.rpartition("/")[2][:31])


@pytest.mark.parametrize("name", ["virtio-net", "virtio-scsi"])
def test_unready_driver_is_refused(parser: Parser, state: bytes, name: str) -> None:
    at = offsets_in(state, name)
    masks = [(f"mask {vector}", 1) for vector in range(4)]
    for field, bits in (("status", 0x04), ("status", 0x40), ("status", 0x80), ("msix", 0x80), ("msix", 0x40), *masks):
        assert parser.parse(changed(state, at[field], bits)) == (DRIVER, name), (field, bits)


def test_odd_ring_address_is_refused(parser: Parser, release: str, state: bytes) -> None:
    """Its index could cross the end of the mapped page."""
    last_byte = index_offset(state, DESCRIPTORS[0], SIZES[release][0]) - 1
    assert parser.parse(changed(state, last_byte, 1)) == (UNKNOWN_DEVICE, "virtio-net")


@pytest.mark.parametrize(("count", "result"), [(16, PARSED), (17, UNKNOWN_DEVICE)])
def test_too_many_virtio_devices_are_refused(parser: Parser, state: bytes, count: int, result: int) -> None:
    assert parser.parse(FILE_HEADER + dict(sections(state))["virtio-net"] * count)[0] == result


def test_truncated_state_has_no_index_beyond_its_end(parser: Parser, state: bytes) -> None:
    for name in ("virtio-net", "virtio-scsi"):
        whole, results = FILE_HEADER + dict(sections(state))[name], set()
        for length in range(min(len(whole), 1100)):
            results.add(result := parser.parse(bytearray(whole[:length]))[0])
            assert result != PARSED or [each.index_at + 2 <= length for each in parser.queues] == [True] * 3
        assert results == {UNKNOWN_DEVICE, PARSED}


@pytest.mark.parametrize("damage", [lambda state: b"X" + state[1:], lambda state: state[:8] + b"\0" + state[8:]])
def test_state_with_another_beginning_is_refused(
    parser: Parser, state: bytes, damage: Callable[[bytes], bytes]
) -> None:
    assert parser.parse(damage(state)) == (UNKNOWN_DEVICE, "")


# -------------------------------------------------------------------- the audit


def test_audit_compares_each_bit_of_a_virtio_device_except_the_harmless_ones(
    parser: Parser, release: str, state: bytes
) -> None:
    net = index_offset(state, DESCRIPTORS[2], SIZES[release][2]) + 4  # the NIC's own fields follow its last queue
    tx_waiting, announce = net + 6 + 3, net + 6 + 4 + 4 + 1
    for name in ("virtio-net", "virtio-scsi"):
        alone = FILE_HEADER + dict(sections(state))[name][:1100]
        shift = data_of(state, name).start - data_of(alone, name).start
        assert parser.parse(alone)[0] == PARSED
        omitted = {
            (at + shift, bit)
            for at in data_of(alone, name)
            for bit in range(8)
            if parser.difference(alone, changed(alone, at, 1 << bit)) is None
        }
        whole_bytes = [offsets_in(state, name)["isr"], *([tx_waiting] if name == "virtio-net" else [])]
        expected = {(at, bit) for at in whole_bytes for bit in range(8)}
        assert omitted == expected | ({(announce, 1)} if name == "virtio-net" else set())


def test_audit_omits_only_the_devices_that_change_without_an_access(parser: Parser, state: bytes) -> None:
    parser.parse(state)
    differences = {
        name: parser.difference(state, changed(state, data_of(state, name)[0], 1)) for name, _ in sections(state)
    }
    assert all(found in (name, None) for name, found in differences.items())
    assert {name for name, found in differences.items() if found} == {
        *("virtio-net", "virtio-scsi", "I440FX", "PIIX3", "PCIHost", "PCIBUS", "dma", "fdc", "i2c_bus", "ide", "port92")
    }


def test_audit_finds_an_added_removed_or_resized_section(parser: Parser, state: bytes) -> None:
    parser.parse(state)
    found = dict(sections(state))
    assert parser.difference(state, state + section("uhci")) == "uhci"
    assert parser.difference(state, state.removesuffix(found["scsi-disk"])) == "scsi-disk"
    assert parser.difference(state, state.replace(found["hpet"], b"")) is not None
    assert parser.difference(state, state.replace(found["virtio-net"], found["virtio-net"] + b"x")) == "virtio-net"
    assert parser.difference(state, state.replace(found["serial"], found["serial"] + b"input")) is None
    assert parser.difference(state, b"") is not None
