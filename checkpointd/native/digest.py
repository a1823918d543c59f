"""Keyed 128-bit digests of frames and pages, as defined in csrc/digest.h."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

from checkpointd.native.library import ffi, lib

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

DIGEST_SIZE = lib.CK_DIGEST_SIZE  # bytes
SEED_SIZE = 32  # bytes
PRIME = (1 << 61) - 1  # modulus of the digest's final polynomial


class DigestKey:
    """The key with which digests are computed: a keyed universal hash of 128 bits. Its seed is secret and new for each
    session, so that a guest cannot write pages whose digests collide. A digest is not a signature.
    """

    def __init__(self, seed: bytes) -> None:
        if len(seed) != SEED_SIZE:
            raise ValueError(f"a seed of {len(seed)} bytes: must be {SEED_SIZE}")
        words = 4 * lib.CK_NH_KEY_WORDS
        stream = hashlib.shake_256(seed).digest(words + 16)
        self.key = ffi.new("struct ck_digest_key *")
        ffi.memmove(self.key.words, stream, words)
        for i in range(2):
            point = stream[words + 8 * i : words + 8 * i + 8]
            self.key.points[i] = int.from_bytes(point, "little") % PRIME

    def digest(self, data: ReadableBuffer) -> bytes:
        """Return the digest (16 bytes) of `data`, which may have any length."""
        digest = ffi.new("uint8_t[]", DIGEST_SIZE)
        view = ffi.from_buffer("uint8_t[]", data)
        lib.ck_digest(self.key, view, len(view), digest)
        return bytes(ffi.buffer(digest))
