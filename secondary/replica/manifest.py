"""The manifest of an image file (--replica-storage disk), written when an activation of its guest begins.

An image file outlives the process. The manifest has what else a guest is built of: which pages of the file count, the
rest of the epoch, and the guest's description. With it the next process can finish an activation. It is valid for this
boot only, so the image need not have reached the disk.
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

_STATE_MOST = 3 << 20  # bytes, as text: context and devices have 1 MiB each


@dataclass(frozen=True, slots=True)
class ImageManifest:
    info: DomainInfo
    static_records: bytes
    epoch: int
    context: bytes
    devices: bytes
    populated: bytes  # a bitmap, as native.Bitmap has it
    disks: EpochId | None = None  # the last epoch that has changed the guest's disks; None: it has none

    @staticmethod
    def most(nr_pfns: int) -> int:
        """Return how many bytes the file takes at most: a bit for each pfn, and the guest's registers and devices, as
        text.
        """
        return nr_pfns // 4 + _STATE_MOST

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
        """Read the manifest at `path`. Return None if there is none of this boot, or none that can be read."""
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
                _bytes(fields["devices"]) if "devices" in fields else b"",  # absent: of a release without them
                _bytes(fields["populated"]),
                EpochId(*fields["disks"]) if fields.get("disks") else None,  # absent: of a release without disks
            )
        except (OSError, ValueError, KeyError, TypeError, zlib.error):
            return None


def _text(data: bytes) -> str:
    return base64.b64encode(zlib.compress(data)).decode("ascii")


def _bytes(text: str) -> bytes:
    return zlib.decompress(base64.b64decode(text, validate=True))
