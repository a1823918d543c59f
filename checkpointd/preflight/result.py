"""Defines a finding of a preflight: an item with its verdict."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from checkpointd.util.errors import CheckpointdError, HypervisorError

MIB: Final = 1 << 20
# Bytes of bookkeeping for each pfn of the p2m, holes included: up to twelve bitmaps, and the places of mapped extents.
PER_PFN: Final = 2


class Verdict(StrEnum):
    OK = "ok"
    WARNING = "warning"
    REFUSED = "refused"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Item:
    name: str
    verdict: Verdict
    text: str  # what was found
    hint: str = ""  # what to do
    exit_code: int = 0  # of a refusal: the exit code with which `primary` would end


def refused(name: str, text: str, hint: str, error: type[CheckpointdError] = HypervisorError) -> Item:
    """Return a refusal. `error` is the error by which `checkpointd primary` would end, and gives the exit code."""
    return Item(name, Verdict.REFUSED, text, hint, error.exit_code)


def failed(name: str, error: CheckpointdError) -> Item:
    """Return a refusal because of `error`, by which something could not be looked at.

    The error's text says what is wrong and, behind its last colon, what to do, which becomes the hint. If the kernel's
    own message stands behind that colon, there is no hint.
    """
    text, _, hint = str(error).rpartition(": ")
    cause = error.__cause__
    if not text or (isinstance(cause, OSError) and hint == cause.strerror):
        text, hint = str(error), ""
    return Item(name, Verdict.REFUSED, text, hint, error.exit_code)


def mib(nbytes: int) -> str:
    """Format a size in MiB, rounded up, because that much is needed."""
    return f"{-(-nbytes // MIB)} MiB"


def version_item(
    name: str, version: str, tested: tuple[str, ...], *, allowed: bool, libraries: tuple[str, ...] = ()
) -> Item:
    """Judge whether tests have run on this version of Xen, on either host. `allowed`: the user accepts any version.
    `libraries`: file names of Xen's libraries, to be shown.
    """
    found = f"; its libraries: {', '.join(libraries)}" if libraries else ""
    if version in tested:
        return Item(name, Verdict.OK, f"Xen {version}: tests have run on it{found}")
    text = f"Xen {version}: tests have run on {' and '.join(tested)} only{found}"
    if allowed:
        return Item(name, Verdict.WARNING, text, "allowed by --unsafe-untested-xen")
    return refused(name, text, "run one of those, or accept the risk with --unsafe-untested-xen")
