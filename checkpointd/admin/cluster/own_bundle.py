"""Reads the certificate bundle that `cluster join` is given, and runs its etcd setup script.

This is separate from bundles.py, which writes the bundles, because that needs the module cryptography.
"""

from __future__ import annotations

import subprocess
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from checkpointd.cluster.membership import CLIENT_CERTIFICATE, Membership
from checkpointd.util.errors import ClusterError, UsageError

NAME_FILE: Final = "name"
URLS_FILE: Final = "urls"
SCRIPT: Final = "setup-etcd"
_ALREADY_SET_UP: Final = 3  # an exit code of the script


@dataclass(frozen=True, slots=True)
class OwnBundle:
    directory: Path
    name: str
    urls: str  # as for --etcd
    has_member: bool

    @classmethod
    def read(cls, directory: Path) -> OwnBundle:
        """Read the machine's name and etcd's URLs from a bundle's directory. Raises UsageError if it is no bundle."""
        try:
            name, urls = ((directory / each).read_text(errors="replace").strip() for each in (NAME_FILE, URLS_FILE))
        except OSError as error:
            raise UsageError(
                f"Cannot read {error.filename}: {error.strerror}. Nothing was changed. Pass this machine's directory "
                "from `checkpointd cluster certificates`."
            ) from error
        return cls(directory, name, urls, (directory / SCRIPT).exists())

    def is_installed(self, membership: Membership) -> bool:
        """Return whether the host already uses the certificate of this bundle."""
        with suppress(OSError):
            own, stored = (each / CLIENT_CERTIFICATE for each in (self.directory, membership.directory))
            return own.read_bytes() == stored.read_bytes()
        return False

    def set_up_member(self, in_place_of: str | None) -> tuple[bool, str]:
        """Run the bundle's script that sets up and starts an etcd member, replacing the lost member `in_place_of` if
        given. Return whether the member is new, and the script's output. Raises ClusterError if the script fails.
        """
        options = ("--in-place-of", in_place_of) if in_place_of else ()
        command = ["sh", str((self.directory / SCRIPT).absolute()), *options]
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
        if done.returncode not in (0, _ALREADY_SET_UP):
            raise ClusterError(" ".join((done.stdout + done.stderr).split()) or f"{SCRIPT} has failed. Repeat it.")
        return done.returncode == 0, done.stdout.strip()
