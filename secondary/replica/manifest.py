"""The manifest of an image file (--replica-storage disk), written at the start of a promotion.

It has the rest of the guest: the populated pages, the registers and devices, and the description. With it, the next
process can complete an interrupted failover. It is valid only for this boot, so the image need not be synced.
"""

from __future__ import annotations

import base64
import json
import os
import zlib
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Self

from checkpointd.block.superblock import EpochId
from checkpointd.hypervisor.base import DomainInfo
from checkpointd.util.proc import HostIdentity, boot_id, is_this_boot

if TYPE_CHECKING:
    from pathlib import Path

_MAX_STATE_BYTES = 3 << 20  # encoded; context and devices have up to 1 MiB each


@dataclass(frozen=True, slots=True)
class ImageManifest:
    info: DomainInfo
    static_records: bytes
    epoch: int
    context: bytes
    devices: bytes
    populated: bytes  # a serialized native.Bitmap
    disks: EpochId | None = None  # the last epoch that changed the guest's disks; None: it has no disks

    @staticmethod
    def max_bytes(nr_pfns: int) -> int:
        """Return the maximum size of the file: the encoded bitmap, registers and devices."""
        return nr_pfns // 4 + _MAX_STATE_BYTES

    def write(self, path: Path) -> None:
        """Write the manifest to `path`, replacing an older one. Raises OSError."""
        fields = {
            "boot_id": boot_id(),
            "info": asdict(self.info),
            "static_records": _text(self.static_records),
            "epoch": self.epoch,
            "context": _text(self.context),
            "devices": _text(self.devices),
            "populated": _text(self.populated),
            "disks": self.disks,
        }
        temporary = path.with_suffix(path.suffix + ".new")
        with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600), "w") as file:
            json.dump(fields, file)
        temporary.replace(path)

    @classmethod
    def read(cls, path: Path) -> Self | None:
        """Read the manifest. Return None if it is missing, unreadable, or from another boot."""
        try:
            fields = json.loads(path.read_text(encoding="ascii"))
            if not is_this_boot(fields["boot_id"]):
                return None
            info = fields["info"]
            return cls(
                DomainInfo(**{**info, "host": HostIdentity(**info["host"])}),
                _bytes(fields["static_records"]),
                int(fields["epoch"]),
                _bytes(fields["context"]),
                _bytes(fields["devices"]),
                _bytes(fields["populated"]),
                EpochId(*fields["disks"]) if fields["disks"] else None,
            )
        except (OSError, ValueError, KeyError, TypeError, zlib.error):
            return None


def _text(data: bytes) -> str:
    return base64.b64encode(zlib.compress(data)).decode("ascii")


def _bytes(text: str) -> bytes:
    return zlib.decompress(base64.b64decode(text, validate=True))
