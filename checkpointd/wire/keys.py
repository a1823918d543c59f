"""Stores CURVE keys in files: this host's key pair, and the public keys of its trusted peers.

The key directory, `keys` in the state directory, mode 0700:

    own.key             this host's pair for all roles, mode 0600, created on first use
    trusted/NAME.key    a public key from `checkpointd keys trust`, mode 0600
    cluster/NAME.key    the public key of a host of the cluster, which the agent stores by its ID and its IP addresses

A key file is text: a title line, then `public KEY` and, in own.key only, `secret KEY`. Each key has 40 characters of
Z85 (ZeroMQ RFC 32). Files are created atomically, and are on stable storage before they are used.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import stat
import struct
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import zmq
from zmq.utils import z85

from checkpointd.util.atomic import fsync_directory
from checkpointd.util.errors import KeyFileError
from checkpointd.util.fs import make_private_directory

RECHECK_INTERVAL: Final = 1.0  # s for which a removed key may stay in use; a check lists two directories

_TITLE: Final = "checkpointd key file 1"
_FILE_MAX: Final = 4096  # bytes; a pair has under 200
_Z85: Final = re.compile(r"[0-9A-Za-z.:+=^!/*?&<>()\[\]{}@%$#-]{40}")
_NAME: Final = re.compile(r"[A-Za-z0-9:][A-Za-z0-9.:_-]{0,63}")  # also allows IP addresses
_RENEW: Final = "Run `checkpointd keys renew` to generate a new pair, which the other hosts must trust again."


@dataclass(frozen=True, slots=True)
class KeyPair:
    public: bytes  # 40 characters of Z85
    secret: bytes  # 40 characters of Z85

    def __repr__(self) -> str:  # a secret must not end up in a log or a traceback
        return f"KeyPair({self.public.decode('ascii')})"


def parse_public(text: str) -> bytes:
    """Check that `text` is a public key, and return it as 40 bytes. Raises KeyFileError."""
    text = text.strip()
    if not _Z85.fullmatch(text):
        raise KeyFileError(
            "A public key has 40 characters of Z85. Copy it from `checkpointd keys show` on the other host, and put it "
            "in single quotes."
        )
    try:
        z85.decode(text)
    except (ValueError, struct.error) as error:
        raise KeyFileError(
            f"{text!r} is not a Z85 key: {error}. Copy it again from `checkpointd keys show` on the other host."
        ) from None
    return text.encode("ascii")


def read_public(path: Path) -> bytes:
    """Read a peer's public key from a file: a key file, or a file that contains only the key. Raises KeyFileError."""
    try:
        with path.open("rb") as file:
            lines = file.read(_FILE_MAX).decode("ascii").split("\n")
    except (OSError, UnicodeDecodeError) as error:
        raise KeyFileError(
            f"Cannot read a public key from {path}: {error}. Specify a readable file with the output of `checkpointd "
            "keys show`."
        ) from error
    words = [line.removeprefix("public ") for line in lines if line.strip()]
    if any(line.startswith("secret ") for line in lines):
        raise KeyFileError(
            f"{path} contains a secret key, which must never leave its host. Run `checkpointd keys renew --force` "
            "there, and copy the public key that it prints."
        )
    if words[:1] == [_TITLE]:
        del words[0]
    if len(words) != 1:
        raise KeyFileError(
            f"{path} is not a public key: it has {len(words)} lines instead of one. Specify a file with only the key "
            "from `checkpointd keys show`."
        )
    return parse_public(words[0])


def _new_pair() -> KeyPair:
    # On a command line, a key that starts with "-" would be read as an option, and one with "#" as a comment.
    while True:
        public, secret = zmq.curve_keypair()
        if public[:1] not in b"-#":
            return KeyPair(public, secret)


class KeyStore:
    """The keys of one host, in `directory`.

    Every error is a KeyFileError that names the file and the remedy.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._own = directory / "own.key"
        self._trusted = directory / "trusted"
        self._cluster = directory / "cluster"
        self._files: dict[Path, bytes] = {}  # the last valid key of each peer's file that this object has read
        self._known: set[bytes] = set()  # all keys that were ever in `_files`
        self._checked: object = None  # the stamp() at the last withdrawn()

    def own(self) -> KeyPair:
        """Return this host's key pair, and generate it if there is none. Concurrent callers get the same pair."""
        if not self._own.exists():
            pair = _new_pair()
            _write_new(self._own, pair.public, pair.secret)
        public, secret = _read(self._own)
        if secret is None:
            raise KeyFileError(f"{self._own} has no secret key. {_RENEW}")
        try:
            matches = zmq.curve_public(secret) == public
        except zmq.ZMQError:
            matches = False
        if not matches:
            raise KeyFileError(f"The public and secret keys in {self._own} do not match. {_RENEW}")
        return KeyPair(public, secret)

    def renew(self) -> None:
        """Atomically replace this host's key pair by a new one."""
        pair = _new_pair()
        _write_new(self._own, pair.public, pair.secret, replace=True)

    def trusted(self) -> dict[str, bytes]:
        """Return the keys from `checkpointd keys trust` by name. Raises KeyFileError if a file is invalid."""
        return _read_directory(self._trusted, None)

    def accepted(self, on_fault: Callable[[KeyFileError], object]) -> frozenset[bytes]:
        """Return the keys that may connect: this host's own, the trusted ones, and the cluster's. The error of an
        invalid file is passed to `on_fault`, and only that peer is omitted.
        """
        peers = self._read_peers(on_fault)
        try:
            own = [self.own().public]
        except KeyFileError as error:
            on_fault(error)
            own = []
        return frozenset([*own, *peers])

    def withdrawn(self) -> frozenset[bytes]:
        """Return the revoked keys, which this object has once read from a peer's key file, but no such file has now.
        Not thread-safe. A read error or a missing directory revokes no key: a false revocation can get a host fenced.
        """
        with contextlib.suppress(KeyFileError):
            if (stamp := self.stamp()) != self._checked:
                self._files = {path: key for path, key in self._files.items() if not _is_deleted(path)}
                self._read_peers(lambda _: None)
                self._checked = stamp
        return frozenset(self._known.difference(self._files.values()))

    def _read_peers(self, on_fault: Callable[[KeyFileError], object]) -> Iterable[bytes]:
        found = {
            _path(directory, name): key
            for directory in (self._trusted, self._cluster)
            for name, key in _read_directory(directory, on_fault).items()
        }
        self._files |= found
        self._known.update(found.values())
        return found.values()

    def names(self) -> list[str]:
        """Return the names under which peers' keys are stored. Some are IP addresses, from which the secondary still
        accepts connections while it blocks unknown addresses during a flood.
        """
        return [name for each in (self._trusted, self._cluster) for name in _read_directory(each, lambda _: None)]

    def set_cluster_keys(self, keys: Mapping[str, bytes]) -> None:
        """Make `keys`, by name, the keys of the cluster. Writes only differences, and repairs invalid files."""
        valid = _read_directory(self._cluster, lambda _: None)
        for path in self._cluster.glob("*.key"):
            if path.stem not in keys:
                _remove(path)
        for name, key in keys.items():
            if valid.get(name) != key:
                _write_new(_path(self._cluster, name), parse_public(key.decode("ascii", "replace")), replace=True)

    def trust(self, name: str, public: bytes) -> bool:
        """Trust a peer with this key, and return whether it is new. Raises KeyFileError if the name has another key."""
        path = _path(self._trusted, name)
        public = parse_public(public.decode("ascii", "replace"))
        is_damaged = self.has(name) and name not in _read_directory(self._trusted, lambda _: None)
        if not (is_new := _write_new(path, public, replace=is_damaged)) and _read(path)[0] != public:
            raise KeyFileError(
                f"{name!r} is already trusted with another key. Run `checkpointd keys remove {name}` first."
            )
        return is_new

    def has(self, name: str) -> bool:
        """Return whether trust() has stored a file for this peer, which may be invalid."""
        return os.path.lexists(_path(self._trusted, name))

    def remove(self, name: str) -> bool:
        """Stop trusting this peer. Return whether it was trusted."""
        return _remove(_path(self._trusted, name))

    def remove_if(self, condition: Callable[[bytes], bool]) -> None:
        """Call remove() for each peer whose key meets the condition."""
        for name, key in _read_directory(self._trusted, lambda _: None).items():
            if condition(key):
                self.remove(name)

    def stamp(self) -> object:
        """Return a value that changes whenever a peer is added, removed or changed. Cheap enough for each handshake."""
        return _stamp(self._trusted), _stamp(self._cluster)


def _path(directory: Path, name: str) -> Path:
    if not _NAME.fullmatch(name):
        raise KeyFileError(
            f"{name!r} is not a valid peer name. Use up to 64 letters, digits, '.', ':', '_' or '-', starting "
            "with a letter or a digit."
        )
    return directory / f"{name}.key"


def _read_directory(directory: Path, on_fault: Callable[[KeyFileError], object] | None) -> dict[str, bytes]:
    try:
        files = sorted(directory.glob("*.key"))
    except OSError as error:
        raise KeyFileError(f"Cannot list {directory}: {error.strerror}. Check its owner and permissions.") from error
    found = {}
    for path in files:
        if not _NAME.fullmatch(path.stem):
            continue
        try:
            found[path.stem] = _read(path)[0]
        except KeyFileError as error:
            if on_fault is None:
                raise
            on_fault(error)
    return found


def _is_deleted(path: Path) -> bool:
    with contextlib.suppress(OSError):
        return path.name not in os.listdir(path.parent)
    return False


def _stamp(directory: Path) -> frozenset[tuple[str, int, int]]:
    found = set()
    try:
        with os.scandir(directory) as entries:
            for entry in entries:
                with contextlib.suppress(FileNotFoundError):  # it has just been removed
                    status = entry.stat(follow_symlinks=False)
                    found.add((entry.name, status.st_ino, status.st_mtime_ns))
    except FileNotFoundError:
        pass
    except OSError as error:
        raise KeyFileError(f"Cannot read {directory}: {error.strerror}. Check its owner and permissions.") from error
    return frozenset(found)


def _remove(path: Path) -> bool:
    """Remove a key file durably. Returns False if it does not exist."""
    try:
        path.unlink()
        fsync_directory(path.parent)
    except FileNotFoundError:
        return False
    except OSError as error:
        raise KeyFileError(
            f"Cannot remove {path}: {error.strerror}. The peer is still trusted. Check the permissions of that "
            "directory."
        ) from error
    return True


def _write_new(path: Path, public: bytes, secret: bytes | None = None, *, replace: bool = False) -> bool:
    """Create a key file atomically and durably. Without `replace`, returns False and changes nothing if it exists."""
    text = f"{_TITLE}\npublic {public.decode('ascii')}\n"
    if secret is not None:
        text += f"secret {secret.decode('ascii')}\n"
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    try:
        _make_directory(path.parent)
        fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600)
        try:
            with open(fd, "wb") as file:
                file.write(text.encode("ascii"))
                file.flush()
                os.fsync(fd)
            (os.replace if replace else os.link)(temporary, path)  # link() never replaces an existing file
        except FileExistsError:
            return False
        finally:
            temporary.unlink(missing_ok=True)
        fsync_directory(path.parent)
    except OSError as error:
        raise KeyFileError(
            f"Cannot write {path}: {error.strerror}. Check the permissions and free space of its directory."
        ) from error
    return True


def _make_directory(directory: Path) -> None:
    make_private_directory(directory)
    mode = directory.stat().st_mode
    if mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise KeyFileError(f"Other users can write to {directory}. Run `chmod 700 {directory}`.")


def _remedy(path: Path) -> str:
    """Return the sentence of an error message that explains how an operator replaces this invalid key file."""
    return {
        "trusted": f"Run `checkpointd keys trust {path.stem} KEY`, which replaces it.",
        "cluster": "Restart the agent, which rewrites it.",
    }.get(path.parent.name, _RENEW)


def _read(path: Path) -> tuple[bytes, bytes | None]:
    """Read a file's public key and, if there is one, its secret key.

    Raises KeyFileError if the file belongs to another user, if others may write to it, or if others may read a secret
    key in it.
    """
    try:
        # O_NONBLOCK: opening a FIFO would otherwise block indefinitely.
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        with open(fd, "rb") as file:
            status = os.fstat(fd)
            if not stat.S_ISREG(status.st_mode):
                raise KeyFileError(f"{path} is not a regular file. {_remedy(path)}")
            data = file.read(_FILE_MAX + 1)
    except OSError as error:
        raise KeyFileError(f"Cannot read {path}: {error.strerror}. Check its owner and permissions.") from error
    if status.st_uid != os.geteuid():
        raise KeyFileError(f"{path} belongs to user {status.st_uid}. Run as that user, or change its owner with chown.")
    keys: dict[str, bytes] = {}
    with contextlib.suppress(UnicodeDecodeError):
        title, *lines = data.decode("ascii").splitlines() or [""]
        if title == _TITLE and len(data) <= _FILE_MAX:
            for line in lines:
                word, _, text = line.partition(" ")
                if word in ("public", "secret") and word not in keys and _Z85.fullmatch(text):
                    keys[word] = text.encode("ascii")
                else:
                    keys.clear()
                    break
    if "public" not in keys:
        raise KeyFileError(f"{path} is not a checkpointd key file. {_remedy(path)}")
    if "secret" in keys and status.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise KeyFileError(
            f"Other users can read the secret key in {path}. {_remedy(path)} If the key cannot "
            f"have been read, run `chmod 600 {path}` instead."
        )
    if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise KeyFileError(f"Other users can write to {path}. Run `chmod 600 {path}`.")
    return keys["public"], keys.get("secret")
