"""Reads stream files in bounded chunks, with optional zstd compression, and replaces files atomically."""

from __future__ import annotations

import contextlib
import os
import stat
import sys
import tempfile
from collections.abc import Iterator
from typing import BinaryIO, cast

from checkpointd.util.atomic import fsync_directory
from checkpointd.util.errors import StreamError, UsageError
from checkpointd.wire.stream.libxl import LIBXL_IDENT, XL_MAGIC
from checkpointd.wire.stream.records import IMAGE_MARKER
from checkpointd.wire.stream.writer import Sink

_CHUNK = 1 << 20  # bytes of one read
# Compressed bytes per zstd call. Four bytes can expand to 128 KiB (a block of one repeated byte), so one call returns
# at most 32 MiB, even for a malicious file.
_ZSTD_CHUNK = 1 << 10
# The largest decompression window, which is the default limit of `zstd -d`.
_ZSTD_WINDOW = 128 << 20
_ZSTD_LEVEL = 3  # zstd's own default
_ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"  # RFC 8878, section 3.1.1


def read_chunks(path: str) -> Iterator[bytes]:
    """Yield the content of `path` in pieces. `-` is standard input; a file whose name ends in .zst is decompressed.

    Raises UsageError if it cannot be opened, StreamError if it cannot be read or decompressed.
    """
    try:
        with contextlib.ExitStack() as stack:
            file: BinaryIO
            file = sys.stdin.buffer if path == "-" else stack.enter_context(_open(path))
            pieces = iter(lambda: file.read(_CHUNK), b"")
            yield from _decompressed(pieces, path) if path.endswith(".zst") else pieces
    except OSError as error:
        raise StreamError(f"{path}: cannot be read: {error.strerror}") from error


def _open(path: str) -> BinaryIO:
    try:
        return open(path, "rb")
    except OSError as error:
        raise UsageError(f"{path}: cannot be opened: {error.strerror}") from error


def _decompressed(pieces: Iterator[bytes], path: str) -> Iterator[bytes]:
    """Yield the decompressed content of the zstd data in `pieces`. Raises StreamError if it is damaged or truncated."""
    import zstandard  # imported lazily, for startup time

    decompressor = zstandard.ZstdDecompressor(max_window_size=_ZSTD_WINDOW)
    frame = None
    try:
        for piece in pieces:
            for start in range(0, len(piece), _ZSTD_CHUNK):
                rest = piece[start : start + _ZSTD_CHUNK]
                while rest:
                    frame = frame or decompressor.decompressobj()
                    if out := frame.decompress(rest):
                        yield out
                    rest = b""
                    if frame.eof:
                        rest, frame = frame.unused_data, None
    except zstandard.ZstdError as error:
        if "too much memory" in str(error):  # libzstd's message for a window over the limit
            raise StreamError(
                f"{path}: decompression needs more than {_ZSTD_WINDOW >> 20} MiB of memory. "
                "Unpack the file with `zstd -d --long=31`"
            ) from error
        raise StreamError(f"{path}: not zstd, or damaged: {error}") from error
    if frame is not None:
        raise StreamError(f"{path}: the compressed file is truncated")


@contextlib.contextmanager
def replacing(path: str, *, exist_ok: bool = True) -> Iterator[Sink]:
    """Yield a file whose content replaces that of `path` if the block ends without an error. Raises UsageError if
    `path` exists and is neither empty nor a migration stream, because it may be a volume. With `exist_ok` false, raises
    UsageError if any file exists at `path` when the block ends.

    The new content is on stable storage before it gets the name. A new file is readable by its owner only, because it
    may hold a guest's memory; an existing one keeps its mode. `-` is standard output, which cannot be rolled back.
    If the name ends in .zst, the content is compressed.
    """
    if path == "-":
        with _compressed(sys.stdout.buffer, path) as sink:
            yield sink
        sys.stdout.buffer.flush()
        return
    path = os.path.realpath(path)  # replace what a link points to, not the link
    _mode_of(path)  # fail before the content is written
    directory, name = os.path.split(path)
    try:
        descriptor, temporary = tempfile.mkstemp(".tmp", f".{name}.", directory)
    except OSError as error:
        raise UsageError(f"{path}: cannot be written: {error.strerror}") from error
    try:
        with os.fdopen(descriptor, "wb", buffering=_CHUNK) as file:
            with _compressed(file, path) as sink:
                yield sink
            file.flush()
            os.fchmod(descriptor, _mode_of(path))
            os.fsync(descriptor)
        if not exist_ok and os.path.lexists(path):  # link(2) would be atomic, but not every file system has it
            raise UsageError(f"{path}: was created meanwhile, so it is kept. Retry with another name")
        os.replace(temporary, path)
        fsync_directory(directory)
    except OSError as error:
        raise StreamError(f"{path}: cannot be written: {error.strerror}") from error
    finally:
        with contextlib.suppress(FileNotFoundError):  # it was renamed to `path`
            os.unlink(temporary)


@contextlib.contextmanager
def _compressed(file: BinaryIO, path: str) -> Iterator[Sink]:
    if not path.endswith(".zst"):
        yield file
        return
    import zstandard  # imported lazily, for startup time

    compressor = zstandard.ZstdCompressor(level=_ZSTD_LEVEL, write_checksum=True)
    with compressor.stream_writer(file, closefd=False) as writer:
        yield cast("Sink", writer)


def _mode_of(path: str) -> int:
    try:
        found = os.stat(path)
    except FileNotFoundError:
        return 0o600
    except OSError as error:
        raise UsageError(f"{path}: cannot be written: {error.strerror}") from error
    if not stat.S_ISREG(found.st_mode):
        # The rename would replace the device or pipe.
        raise UsageError(f"{path}: is not a regular file. Use - and redirect standard output")
    if found.st_size and not _is_stream(path):
        raise UsageError(f"{path}: exists and is not a migration stream, so it is kept. Remove it, or use another name")
    return stat.S_IMODE(found.st_mode)


def _is_stream(path: str) -> bool:
    with _open(path) as file:
        return file.read(len(XL_MAGIC)).startswith((XL_MAGIC, LIBXL_IDENT, IMAGE_MARKER + b"XENF", _ZSTD_MAGIC))
