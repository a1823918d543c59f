"""Encodes a device model's state as a DEVICES or DEVICES_DELTA frame (docs/reference/wire-protocol.md, section 6).

The state is a stream without pages or alignment, so its delta is simply the compressed XOR with the previous one.
"""

from __future__ import annotations

from typing import NamedTuple

from checkpointd.native import DeltaBaseError, DigestKey
from checkpointd.native.digest import DIGEST_SIZE
from checkpointd.native.library import ffi, lib
from checkpointd.wire.compression import ZstdCodec
from checkpointd.wire.frames import BytesLike, FrameError, Kind
from checkpointd.wire.stream.records import RECORD_HEADER

_HEADER = slice(RECORD_HEADER.size)  # the record's type and length


def encode(state: bytes, base: bytes, key: DigestKey, codec: ZstdCodec) -> tuple[Kind, bytes]:
    """Return the frame kind and payload that carry `state`, an EMULATOR_CONTEXT record: a delta if possible.

    `base`: the previous epoch's record, or b"" if the secondary may not have it. A record whose length differs from
    that of `base` is sent whole, because its content has shifted.
    """
    if len(state) != len(base) or state[_HEADER] != base[_HEADER]:
        return Kind.DEVICES, codec.compress(state)
    return Kind.DEVICES_DELTA, key.digest(state) + codec.compress(_xor(state, base))


class DeviceDelta(NamedTuple):
    """A received DEVICES_DELTA frame: the change of the device model's state since the previous epoch."""

    digest: bytes  # of the new record
    difference: bytes  # its XOR with the base

    @classmethod
    def unpack(cls, payload: bytes, codec: ZstdCodec) -> DeviceDelta:
        """Decode the payload of a DEVICES_DELTA frame. Raises FrameError if it is malformed, or if it would change the
        type or length of the record that holds the device model's state.
        """
        difference = codec.decompress(payload[DIGEST_SIZE:], "DEVICES_DELTA")
        if difference[_HEADER] != bytes(RECORD_HEADER.size):
            raise FrameError("DEVICES_DELTA", "does not keep the record's header")
        return cls(payload[:DIGEST_SIZE], difference)

    def apply(self, base: bytes, key: DigestKey) -> bytes:
        """Apply the delta to `base`, the previous epoch's record, and return the new record.

        Raises DeltaBaseError unless the result has the primary's digest under the session's `key`.
        """
        if len(base) != len(self.difference) or key.digest(state := _xor(base, self.difference)) != self.digest:
            raise DeltaBaseError("The device model's state differs from the base of its delta.")
        _, length = RECORD_HEADER.unpack_from(state)
        if any(state[RECORD_HEADER.size + length :]):
            raise DeltaBaseError("The delta of the device model's state exceeds the length of its base.")
        return bytes(state)


def _xor(first: BytesLike, second: BytesLike) -> bytearray:
    """Return the bytewise XOR of two buffers, which must have the same length."""
    result = bytearray(first)
    lib.ck_xor(ffi.from_buffer("uint8_t[]", result), ffi.from_buffer("uint8_t[]", second), len(result))
    return result
