"""Converts change logs and bitmaps in the earlier layouts of state version 1 (util/state_file.py). Pure."""

from __future__ import annotations

import zlib
from typing import Any, Final

from checkpointd.devices.block.tracking import baseline as bitmaps
from checkpointd.devices.block.tracking.peer_bitmaps import FORMER_OWNER
from checkpointd.util import codec

_BYTE_PER_REGION: Final = b"\x78\x9c"  # the zlib header of such a bitmap. One with a bit per region has another level


def bitmap(encoded: object) -> bytes:
    """Decode a stored bitmap of any layout. Raises ValueError."""
    compressed = codec.decode(bytes, encoded)
    if not compressed.startswith(_BYTE_PER_REGION):
        return bitmaps.decompress(compressed)
    try:
        return zlib.decompressobj().decompress(compressed, bitmaps.REGIONS_MAX)
    except zlib.error as error:
        raise ValueError(str(error)) from error


def encoded(regions: bytes) -> object:
    """Return a bitmap as today's layout stores it."""
    return codec.encode(bitmaps.compress(regions))


def change_log(members: dict[str, Any]) -> dict[str, Any]:
    """Convert a change log. If its layout cannot mark regions as unverified, the next resync compares them all."""
    record = members["record"]
    dirty, since_crash = bitmap(record["dirty"]), record.pop("since_crash", None)
    if "unverified" not in record:
        record |= {"unverified": encoded(b"\1" * len(dirty)), "peers": []}
    for name in ("in_sync", "crash_verified"):
        record.pop(name, None)
    added = {
        "since_epoch": 0,
        "sample_eras": [],  # so no sample proves a write of a run that has crashed
        "stop_samples": record.pop("fingerprint"),
        "peer": FORMER_OWNER,
        "crash_peer": since_crash["peer"] if since_crash else "",
    }
    return members | {"record": added | record | {"dirty": encoded(dirty)}}
