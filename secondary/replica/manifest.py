"""The manifest of an image file (--replica-dir), written at the start of a promotion.

It has the rest of the guest: the populated pages, the registers and devices, and the description. With it, the next
process can complete an interrupted failover. It is valid only for this boot, so the image need not be synced.
"""

from __future__ import annotations

import os
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, NamedTuple, TypeAlias

from checkpointd.devices.block.journal_superblock import EpochId
from checkpointd.util import codec
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.proc import boot_id, is_this_boot

_MAX_STATE_BYTES = 3 << 20  # encoded; context and devices have up to 1 MiB each

_Compressed: TypeAlias = Annotated[bytes, codec.EncodedAs(bytes, zlib.compress, zlib.decompress)]


@codec.serializable
@dataclass(frozen=True, slots=True)
class ImageManifest:
    info: DomainInfo
    static_records: _Compressed
    epoch: int
    context: _Compressed
    devices: _Compressed
    populated: _Compressed  # a serialized native.Bitmap
    disks: EpochId | None = None  # the last epoch that changed the guest's disks; None: it has no disks

    @staticmethod
    def max_bytes(nr_pfns: int) -> int:
        """Return the maximum size of the file: the encoded bitmap, registers and devices."""
        return nr_pfns // 4 + _MAX_STATE_BYTES

    def write(self, path: Path) -> None:
        """Write the manifest to `path`, replacing an older one. Raises OSError."""
        temporary = path.with_suffix(path.suffix + ".new")
        with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600), "wb") as file:
            file.write(codec.dumps(_ManifestFile(boot_id(), self)))
        temporary.replace(path)

    @staticmethod
    def read(path: Path) -> ImageManifest | None:
        """Read the manifest. Return None if it is missing, unreadable, or from another boot."""
        try:
            stored = codec.loads(_ManifestFile, path.read_bytes())
        except (OSError, codec.CodecError, zlib.error):
            return None
        return stored.manifest if is_this_boot(stored.boot_id) else None


class _ManifestFile(NamedTuple):
    boot_id: str
    manifest: ImageManifest
