"""The format version of the files in the state directory (docs/reference/compatibility.md).

Each file begins with `{"state_version":N`. That prefix is the same in all releases, and is checked before anything
else, even a checksum. Otherwise a newer file would appear damaged, and damaged files get replaced.

Before release 0.3.0, version 1 had three *earlier layouts*. The modules named earlier_layouts.py convert them as they
are read, and give each missing field the value that claims the least. The next write stores today's layout.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypeVar

from checkpointd import __version__
from checkpointd.util import codec
from checkpointd.util.errors import StateError

T = TypeVar("T")

VERSION: Final = 1  # increases when a release writes anything that the previous one would misread

_MEMBER: Final = "state_version"
_PREFIX: Final = re.compile(rb'\{\s*"state_version":\s*(\d{1,9})')
_PREFIX_BYTES: Final = 64  # enough for _PREFIX, even after an editor has indented the file


class NewerStateError(StateError):
    """A newer release has written this state. It must be neither used nor changed."""

    def __init__(self, source: Path | str, version: int) -> None:
        super().__init__(
            f"{source} has state version {version}, and checkpointd {__version__} supports only {VERSION}. It was left "
            "unchanged. Install the newer release that wrote it, and restart the daemons."
        )


def dumps(value: object) -> bytes:
    """Encode a dataclass or mapping for a state file: one line of JSON that begins with the format's version."""
    return codec.dumps({_MEMBER: VERSION, **codec.encode(value)})


def loads(
    cls: type[T],
    data: bytes,
    source: Path | str,
    *,
    lenient: bool = False,
    convert: Callable[[dict[str, Any]], object] | None = None,
) -> T:
    """Decode the content of a state file as `cls`.

    `source` names it in errors. `convert` gets the members of a file that does not have today's layout, may change
    them, and returns them in that layout. Raises NewerStateError and CodecError.
    """
    check(data, source)
    members = codec.decode(dict[str, object], codec.parse(data))
    version = codec.decode(int, members.pop(_MEMBER, 0))
    if version > VERSION:  # a tool has reordered the members
        raise NewerStateError(source, version)
    if version != VERSION:
        raise codec.CodecError(f"is not {VERSION}", _MEMBER)
    try:
        return codec.decode(cls, members, lenient=lenient)
    except codec.CodecError:
        if convert:
            with suppress(AttributeError, LookupError, TypeError, ValueError):  # it has no earlier layout either
                return codec.decode(cls, convert(members))
        raise


def check(data: bytes, source: Path | str) -> None:
    """Raise NewerStateError if a file that begins with `data` has a newer version."""
    if (found := _PREFIX.match(data)) and int(found[1]) > VERSION:
        raise NewerStateError(source, int(found[1]))


def check_files(paths: Iterable[Path]) -> None:
    """Raise NewerStateError if a newer release has written any of these files. Call this before changing them.

    I/O errors are ignored, because the caller's own access reports them.
    """
    for path in paths:
        with suppress(OSError), path.open("rb", buffering=0) as file:
            check(file.read(_PREFIX_BYTES), path)
