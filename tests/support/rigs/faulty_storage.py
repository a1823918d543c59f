"""A file system whose I/O can hang, fail or be slow, and that can fill up: a FUSE server in front of a tmpfs.

As with a real disk, reads from the page cache always succeed, and a process that waits for hung I/O cannot be killed.
Unlike a frozen file system, it leaves nothing behind: the server exits with its creator, and the kernel then fails all
requests. Mount it in a private mount namespace. The structures are those of <linux/fuse.h>.
"""

from __future__ import annotations

import ctypes
import errno
import math
import os
import resource
import select
import shutil
import stat
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

_REQUEST = struct.Struct("IIQQ16x")  # fuse_in_header: length, opcode, ID, node
_REPLY = struct.Struct("IiQ")  # fuse_out_header: length, -errno, ID
_FORGET, _INTERRUPT, _BATCH_FORGET = 2, 36, 42  # the opcodes without a reply
_FEATURES = 1 << 5 | 1 << 18 | 1 << 28  # FUSE_BIG_WRITES, FUSE_PARALLEL_DIROPS, FUSE_HANDLE_KILLPRIV_V2
_SET_MODE, _SET_SIZE, _SET_MTIME = 1, 8, 32  # FATTR_*
_WRITE_MAX = 1 << 17  # bytes
_CACHED = 1 << 20  # s for which names and attributes are valid: every change passes through the kernel
_LIBC = ctypes.CDLL(None, use_errno=True)


class FaultyStorage:
    """Covers the tmpfs at `path` until close(). Faults apply to the files and directories that match `pattern`."""

    def __init__(self, path: Path, pattern: str = "*") -> None:
        self.path = path
        self._backing = path.with_suffix(".tmpfs")
        self._size = shutil.disk_usage(path).total
        subprocess.run(["mount", "--mkdir", "--bind", path, self._backing], check=True)
        self._server = subprocess.Popen(
            [sys.executable, "-I", "-S", __file__, self._backing, path, pattern],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
        )
        self._set(0.0, 0)

    def hang(self) -> None:
        self._set(math.inf, 0)

    def delay(self, seconds: float) -> None:
        self._set(seconds, 0)

    def fail(self, error: int = errno.EIO) -> None:
        """With ENOSPC, reads still succeed, as in a full thin pool."""
        self._set(0.0, error)

    def fill(self) -> None:
        """Leave no free block, for any file. Allocated blocks can still be overwritten."""
        while not self._resize(max(1, shutil.disk_usage(self._backing).used)):
            pass  # a file has grown meanwhile

    def repair(self) -> None:
        """End every fault. Hung requests complete."""
        assert self._resize(self._size)
        self._set(0.0, 0)

    @contextmanager
    def without_power(self) -> Iterator[None]:
        """Discard hung requests during the `with` block, so that killed processes can exit."""
        delay, error = self._fault
        self._set(0.0, errno.EIO if delay else error)
        yield
        self._set(delay, error)

    def close(self) -> None:
        self._server.communicate()
        subprocess.run(["umount", "--lazy", "--no-canonicalize", self.path, self._backing], check=True)

    def _resize(self, size: int) -> bool:
        return subprocess.run(["mount", "-o", f"remount,size={size}", self._backing], check=False).returncode == 0

    def _set(self, delay: float, error: int) -> None:
        assert self._server.stdin
        assert self._server.stdout
        self._fault = delay, error
        self._server.stdin.write(f"{delay} {error}".encode())
        assert self._server.stdout.read(1), f"the FUSE server of {self.path} has exited"


# -------------------------------------------------------------------- the server


@dataclass(slots=True)
class _Node:
    fd: int
    name: bytes
    references: int = 0  # of the kernel


def _attributes(fd: int) -> bytes:
    """Return a fuse_attr."""
    s = os.fstat(fd)
    seconds, ns = zip(*(divmod(each, 10**9) for each in (s.st_atime_ns, s.st_mtime_ns, s.st_ctime_ns)), strict=True)
    return struct.pack("6Q5I12xI4x", s.st_ino, s.st_size, s.st_blocks, *seconds, *ns, s.st_mode, s.st_nlink, 4096)


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


class _Server:
    """Each handler takes a node's descriptor and the request's body, and returns the reply's body or raises OSError.
    The kernel itself handles the requests that are missing here, such as OPEN and the locks.
    """

    def __init__(self, backing: str, path: str, pattern: str) -> None:
        self._pattern = pattern.encode()
        self._nodes = {1: _Node(os.open(backing, os.O_RDONLY), b"/", 1)}  # by inode number
        self._device = os.open("/dev/fuse", os.O_RDWR | os.O_NONBLOCK)
        options = f"fd={self._device},rootmode=40000,user_id=0,group_id=0,allow_other"
        _check(_LIBC.mount(b"faulty", path.encode(), b"fuse", ctypes.c_ulong(os.ST_NOATIME), options.encode()))
        self._io: dict[int, Callable[[int, bytes], bytes | None]] = {  # by opcode; faults apply to these
            4: self._setattr,
            8: self._mknod,
            9: self._mkdir,
            10: lambda fd, body: os.unlink(body[:-1], dir_fd=fd),
            11: lambda fd, body: os.rmdir(body[:-1], dir_fd=fd),
            12: self._rename,
            13: self._link,
            15: self._read,
            16: lambda fd, body: struct.pack("I4x", os.pwrite(fd, body[40:], *struct.unpack_from("8xQ", body))),
            20: lambda fd, _: os.fsync(fd),
            21: self._setxattr,
            30: lambda fd, _: os.fsync(fd),
            43: self._fallocate,
        }
        self._handlers = self._io | {
            1: self._lookup,
            3: self._getattr,
            17: self._statfs,
            22: self._getxattr,
            26: lambda *_: struct.pack("4I4x2I36x", 7, 33, _WRITE_MAX, _FEATURES, _WRITE_MAX, 1),  # INIT
            28: self._readdir,
            46: lambda fd, body: struct.pack("Q", os.lseek(fd, *struct.unpack_from("8xQI", body))),
        }

    def serve(self) -> None:
        """Serve requests until the standard input, which sets the fault, is closed."""
        delay, error = 0.0, 0
        waiting: deque[tuple[float, bytes]] = deque()  # requests, with the time of their arrival
        while True:
            wait = max(0.0, waiting[0][0] + delay - time.monotonic()) if waiting and delay < math.inf else None
            if 0 in select.select([0, self._device], [], [], wait)[0]:
                if not (words := os.read(0, 100).split()):
                    return
                delay, error = float(words[0]), int(words[1])
                os.write(1, b"\n")
            with suppress(BlockingIOError):
                request = os.read(self._device, _WRITE_MAX + 4096)
                _, opcode, _, node = _REQUEST.unpack_from(request)
                if opcode in self._io and fnmatchcase(self._nodes[node].name, self._pattern):
                    waiting.append((time.monotonic(), request))
                else:
                    self._execute(request, 0)
            while waiting and waiting[0][0] + delay <= time.monotonic():
                self._execute(waiting.popleft()[1], error)

    def _execute(self, request: bytes, error: int) -> None:
        _, opcode, unique, node = _REQUEST.unpack_from(request)
        body, reply = request[_REQUEST.size :], b""
        if opcode == _FORGET:
            self._forget(node, *struct.unpack("Q", body))
        elif opcode == _BATCH_FORGET:
            for each in struct.iter_unpack("QQ", body[8:]):
                self._forget(*each)
        elif opcode != _INTERRUPT:
            if (handler := self._handlers.get(opcode)) is None:
                error = errno.ENOSYS
            elif not error or (error == errno.ENOSPC and handler == self._read):
                try:
                    reply, error = handler(self._nodes[node or 1].fd, body) or b"", 0
                except OSError as failure:
                    error = failure.errno or errno.EIO
            os.write(self._device, _REPLY.pack(_REPLY.size + len(reply), -error, unique) + reply)

    def _forget(self, node: int, references: int) -> None:
        self._nodes[node].references -= references
        if not self._nodes[node].references:
            os.close(self._nodes.pop(node).fd)

    def _lookup(self, fd: int, body: bytes) -> bytes:
        name = body[:-1]
        try:
            found = os.stat(name, dir_fd=fd)
        except FileNotFoundError:
            return struct.pack("16xQ104x", _CACHED)  # a negative entry
        if found.st_ino not in self._nodes:
            flags = {stat.S_IFREG: os.O_RDWR, stat.S_IFDIR: os.O_RDONLY}.get(stat.S_IFMT(found.st_mode), os.O_PATH)
            self._nodes[found.st_ino] = _Node(os.open(name, flags, dir_fd=fd), name)
        node = self._nodes[found.st_ino]
        node.name, node.references = name, node.references + 1
        return struct.pack("4Q8x", found.st_ino, 0, _CACHED, _CACHED) + _attributes(node.fd)

    def _getattr(self, fd: int, _: bytes) -> bytes:
        return struct.pack("Q8x", _CACHED) + _attributes(fd)

    def _setattr(self, fd: int, body: bytes) -> bytes:
        valid, size, seconds, ns, mode = struct.unpack_from("I12xQ16xQ12xI4xI", body)
        if valid & _SET_MODE:
            os.chmod(f"/proc/self/fd/{fd}", stat.S_IMODE(mode))
        if valid & _SET_SIZE:
            os.ftruncate(fd, size)
        if valid & _SET_MTIME:
            os.utime(fd, ns=(seconds * 10**9 + ns,) * 2)
        return self._getattr(fd, b"")

    def _mknod(self, fd: int, body: bytes) -> bytes:
        os.mknod(body[16:-1], *struct.unpack_from("I", body), dir_fd=fd)
        return self._lookup(fd, body[16:])

    def _mkdir(self, fd: int, body: bytes) -> bytes:
        os.mkdir(body[8:-1], *struct.unpack_from("I", body), dir_fd=fd)
        return self._lookup(fd, body[8:])

    def _rename(self, fd: int, body: bytes) -> None:
        target = self._nodes[struct.unpack_from("Q", body)[0]].fd
        old, new, _ = body[8:].split(b"\0")
        os.rename(old, new, src_dir_fd=fd, dst_dir_fd=target)
        self._nodes[os.stat(new, dir_fd=target).st_ino].name = new

    def _link(self, fd: int, body: bytes) -> bytes:
        source = self._nodes[struct.unpack_from("Q", body)[0]].fd
        os.link(f"/proc/self/fd/{source}", body[8:-1], dst_dir_fd=fd)
        return self._lookup(fd, body[8:])

    def _read(self, fd: int, body: bytes) -> bytes:
        offset, size = struct.unpack_from("8xQI", body)
        return os.pread(fd, size, offset)

    def _fallocate(self, fd: int, body: bytes) -> None:
        offset, length, mode = struct.unpack_from("8xQQI", body)
        _check(_LIBC.fallocate(fd, mode, ctypes.c_int64(offset), ctypes.c_int64(length)))

    def _statfs(self, fd: int, _: bytes) -> bytes:
        s = os.fstatvfs(fd)
        return struct.pack(
            "5Q3I28x", s.f_blocks, s.f_bfree, s.f_bavail, s.f_files, s.f_ffree, s.f_bsize, 255, s.f_frsize
        )

    def _setxattr(self, fd: int, body: bytes) -> None:
        name, _, value = body[8:].partition(b"\0")
        os.setxattr(fd, name, value)

    def _getxattr(self, fd: int, body: bytes) -> bytes:
        value = os.getxattr(f"/proc/self/fd/{fd}", body[8:-1])
        return value if struct.unpack_from("I", body)[0] else struct.pack("I4x", len(value))

    def _readdir(self, fd: int, body: bytes) -> bytes:
        """An entry's offset is the hash of its name, which stays valid if other entries are removed."""
        after, size = struct.unpack_from("8xQI", body)
        reply = b""
        for offset, name in sorted((abs(hash(name)), os.fsencode(name)) for name in os.listdir(fd)):
            if offset > after:
                found = os.stat(name, dir_fd=fd)
                entry = struct.pack(f"QQII{len(name)}s0Q", found.st_ino, offset, len(name), found.st_mode >> 12, name)
                if len(reply + entry) > size:
                    break
                reply += entry
        return reply


if __name__ == "__main__":
    os.umask(0)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    _Server(*sys.argv[1:]).serve()
