"""A fake of `xl migrate-receive -r` for tests without Xen, and of the hypervisor beneath it.

install() puts a program named xl into a directory for PATH. It reads its input in the same order and portions as libxc
and libxl, so the unread bytes in the pipe have the same meaning. It also handles end of input as they do. Before the
first complete epoch, it fails and leaves no domain. Between CHECKPOINT and CHECKPOINT_END, it spins (here: sleeps)
indefinitely. Anywhere else, it finishes the domain, renames it and removes one pause. Sources: xg_sr_restore.c,
libxl_stream_read.c and xl_migrate.c of Xen 4.17 and 4.20. tests/system/xen/inside/test_xl_restorer.py runs the same
scenarios with the real xl.

Faults are injected by files in the directory `faults`: `die-at-epoch` and `stop-at-epoch` (a number), `mute`,
`no-domain`, `fail` (a message), `no-finish`, `gate` (each epoch waits for a byte from a FIFO), `drip` (reads steadily,
but would take minutes), `no-destroy` (`xl destroy` fails).
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import struct
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

if __name__ != "__main__":  # the program needs neither, and they would triple its start time
    from checkpointd.hypervisor.xen.restore.receiver import DomainEntry
    from checkpointd.util.errors import HypervisorError

PAGE = 4096
XTAB, BROKEN = 0xF, 0xD
PAGE_DATA, CHECKPOINT, CHECKPOINT_END = 1, 0xE, 4
EMULATOR_CONTEXT = 3  # libxl's


class FakeDomains:
    """A DomainControl whose domains are files in a directory, which tests can inspect."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "faults").mkdir(exist_ok=True)
        (folder / "domains").mkdir(exist_ok=True)
        self.foreign: list[DomainEntry] = []  # manually started domains, returned for any UUID

    @contextmanager
    def locked(self) -> Iterator[None]:
        with (self.folder / "lock").open("w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield

    def get(self, uuid: str) -> dict[str, Any] | None:
        try:
            found: dict[str, Any] = json.loads((self.folder / "domains" / uuid).read_text())
        except FileNotFoundError:
            return None
        return found

    def the(self, uuid: str) -> dict[str, Any]:
        """Return the guest's domain, which must exist."""
        found = self.get(uuid)
        assert found is not None
        return found

    def put(self, uuid: str, **change: object) -> None:
        """Create or update the domain."""
        with self.locked():
            path = self.folder / "domains" / uuid
            new = self.folder / f"{uuid}.new"  # outside `domains`, because the writer may be killed before the rename
            new.write_text(json.dumps((self.get(uuid) or {}) | change))
            new.replace(path)

    def add_pauses(self, uuid: str, by: int) -> None:
        domain = self.get(uuid)
        assert domain is not None, f"no domain {uuid}"
        assert domain["pauses"] + by >= 0, "unpaused more often than paused"
        self.put(uuid, pauses=domain["pauses"] + by)

    def pages(self, uuid: str) -> dict[int, bytes]:
        """The memory of a finished domain."""
        data = (self.folder / f"{uuid}.memory").read_bytes()
        size = 8 + PAGE
        return {
            int.from_bytes(data[at : at + 8], "little"): data[at + 8 : at + size] for at in range(0, len(data), size)
        }

    def devices(self, uuid: str) -> bytes:
        """Return the record from which the finished domain's device model was started; b"": it has none."""
        return (self.folder / f"{uuid}.devices").read_bytes()

    def inject(self, name: str, text: str = "") -> None:
        (self.folder / "faults" / name).write_text(text)

    def find(self, uuid: str) -> DomainEntry | None:
        """Return the domain that the fake xl has created."""
        domain = self.get(uuid)
        return DomainEntry(domain["domid"], domain["name"], domain["pauses"] > 0) if domain else None

    # ------------------------------------------------------------ DomainControl

    def all_of(self, uuid: str) -> list[DomainEntry]:
        found = self.find(uuid)
        return [*([found] if found else []), *self.foreign]

    def has_name(self, name: str) -> bool:
        mine = (json.loads(path.read_text())["name"] for path in (self.folder / "domains").iterdir())
        return name in mine or any(one.name == name for one in self.foreign)

    def pause(self, domid: int) -> None:
        self.add_pauses(self._uuid(domid), 1)

    def unpause(self, domid: int) -> None:
        uuid = self._uuid(domid)
        domain = self.get(uuid)
        if domain is not None and domain["pauses"] == 0:
            raise HypervisorError(f"domain {domid}: Invalid argument")  # Xen's error for a running domain
        self.add_pauses(uuid, -1)

    def drop_pages(self, domid: int, pfns: Sequence[int]) -> None:
        """Take pages out of a finished domain."""
        uuid = self._uuid(domid)
        left = self.pages(uuid)
        for pfn in pfns:
            del left[pfn]
        write_memory(self.folder / f"{uuid}.memory", left)

    def interfaces(self, domid: int) -> dict[str, str]:
        """Return no interfaces, so that no test sends gratuitous ARP on this machine."""
        return {}

    def lower_target(self, domid: int, pages: int) -> None:
        uuid = self._uuid(domid)
        domain = self.get(uuid)
        if domain is not None and domain["target"] > pages * PAGE // 1024:
            self.put(uuid, target=pages * PAGE // 1024)

    def destroy(self, domid: int, timeout: float) -> None:
        if (self.folder / "faults" / "no-destroy").exists():
            raise HypervisorError(f"`xl destroy {domid}` did not finish within {timeout:g} s")
        assert domid not in (one.domid for one in self.foreign), "a foreign domain"
        (self.folder / "domains" / self._uuid(domid)).unlink()

    def _uuid(self, domid: int) -> str:
        for path in (self.folder / "domains").iterdir():
            if json.loads(path.read_text())["domid"] == domid:
                return path.name
        raise AssertionError(f"no domain {domid}")


def install(folder: Path) -> FakeDomains:
    """Create a host in `folder`, with its programs in `folder`/bin."""
    (folder / "bin").mkdir()
    program = folder / "bin" / "xl"
    program.write_text(f'#!/bin/sh\nexec {sys.executable} -IS {__file__} {folder} "$@"\n')
    program.chmod(0o755)
    return FakeDomains(folder)


def write_memory(path: Path, memory: dict[int, bytes]) -> None:
    with path.open("wb") as file:
        for pfn, page in memory.items():
            file.write(pfn.to_bytes(8, "little") + page)


def _log(text: str) -> None:
    with suppress(BrokenPipeError):  # the reader is gone, which xl ignores
        os.write(2, text.encode())


class _EndedError(Exception):
    """End of input."""


class _Receiver:
    def __init__(self, domains: FakeDomains) -> None:
        self.domains = domains
        self.faults = domains.folder / "faults"
        self.uuid = ""
        self.name = ""
        self.memory: dict[int, bytes] = {}
        self.devices = b""
        self.epochs = 0  # applied
        self.most = 0  # page limit of the domain; 0: none

    def read(self, nbytes: int) -> bytes:
        data = b""
        while len(data) < nbytes:
            drips = self.fault("drip") is not None
            some = os.read(0, nbytes - len(data) if not drips else 1)
            if drips:
                time.sleep(0.02)  # of another process's time
            if not some:
                raise _EndedError
            data += some
        return data

    def fault(self, name: str) -> str | None:
        path = self.faults / name
        return path.read_text() if path.exists() else None

    def run(self) -> int:
        if self.fault("mute") is not None:
            time.sleep(3600)
        os.write(1, b"xl migration receiver ready, send binary domain data.\n")
        _log("migration target: Ready to receive domain.\n")
        if (text := self.fault("fail")) is not None:
            _log(text + "\n")
            return 1
        try:
            self.begin()
        except _EndedError:
            return 1
        buffered: list[bytes] = []
        in_seal = False
        try:
            while True:
                kind, length = struct.unpack("<II", self.read(8))
                body = self.read(length + -length % 8)[:length]
                if kind == PAGE_DATA and self.epochs == 0:
                    self.apply(body)
                elif kind == PAGE_DATA:
                    buffered.append(body)
                elif kind == CHECKPOINT:
                    in_seal = True
                    devices = self.seal()
                    in_seal = False
                    self.checkpoint(buffered)
                    self.devices = devices
                    buffered = []
        except _EndedError:
            if in_seal:
                time.sleep(3600)
            return self.finish()

    def seal(self) -> bytes:
        """Read libxl's records up to CHECKPOINT_END, and return that of the device model; b"": there is none."""
        devices = b""
        while (head := self.read(8)) != struct.pack("<II", CHECKPOINT_END, 0):
            kind, length = struct.unpack("<II", head)
            assert kind == EMULATOR_CONTEXT, "no record of libxl's"
            devices = head + self.read(length + -length % 8)
        return devices

    def begin(self) -> None:
        header = self.read(48)
        assert header.startswith(b"Xen saved domain, xl format"), header
        length = int.from_bytes(header[44:48], "little")
        config = json.loads(self.read(length)[4:-1])
        self.uuid, self.name = config["c_info"]["uuid"], config["c_info"]["name"]
        if target := config.get("b_info", {}).get("target_memkb", 0):
            self.most = (target + 1024) * 1024 // PAGE  # libxl allows 1 MiB more
        if self.fault("no-domain") is not None:
            time.sleep(3600)
        others = list(self.others())
        if any(d["name"] == f"{self.name}--incoming" for d in others):  # libxl__domain_rename
            _log(f'Domain with name "{self.name}--incoming" already exists.\n')
            sys.exit(1)
        domid = 1 + max((d["domid"] for d in others), default=0)
        self.domains.put(
            self.uuid,
            domid=domid,
            name=f"{self.name}--incoming",
            pauses=1,
            epochs=0,
            target=target,  # KiB
            xl=os.getpid(),
        )
        assert self.read(16).startswith(b"LibxlFmt")
        assert struct.unpack("<II", self.read(8)) == (1, 0), "no LIBXC_CONTEXT"
        assert self.read(40).startswith(b"\xff" * 8), "no image header"

    def others(self) -> Iterator[dict[str, Any]]:
        for path in (self.domains.folder / "domains").iterdir():
            yield json.loads(path.read_text())

    def checkpoint(self, buffered: list[bytes]) -> None:
        if self.epochs:
            if self.fault("gate") is not None:
                with (self.faults / "gate-open").open("rb") as gate:
                    gate.read(1)
            _log("xc: info: All records buffered\n")
            for body in buffered:
                self.apply(body)
            _log("xc: info: All records processed\n")
        self.epochs += 1
        dies = self.fault("die-at-epoch") == str(self.epochs)
        stops = self.fault("stop-at-epoch") == str(self.epochs)
        self.domains.put(self.uuid, epochs=self.epochs)  # from here on, the test may change the faults
        if dies:
            _log("xc: error: something broke: Internal error\n")
            os.kill(os.getpid(), signal.SIGKILL)
        if stops:
            os.kill(os.getpid(), signal.SIGSTOP)

    def apply(self, body: bytes) -> None:
        (count,) = struct.unpack_from("<I", body)
        at = 8 + 8 * count
        for (word,) in struct.iter_unpack("<Q", body[8:at]):
            if word >> 60 not in (XTAB, BROKEN):
                self.memory[word & ((1 << 52) - 1)] = body[at : at + PAGE]
                at += PAGE
        assert at == len(body), "PAGE_DATA of another length"
        assert not self.most or len(self.memory) <= self.most, "Over-allocation for the domain"

    def finish(self) -> int:
        if self.epochs == 0:
            (self.domains.folder / "domains" / self.uuid).unlink()
            _log("migration target: Domain creation failed (code -3).\n")
            return 1
        if self.fault("no-finish") is not None:
            time.sleep(3600)
        write_memory(self.domains.folder / f"{self.uuid}.memory", self.memory)
        (self.domains.folder / f"{self.uuid}.devices").write_bytes(self.devices)
        domain = self.domains.get(self.uuid)
        assert domain is not None
        _log(f"migration target: Remus Failover for domain {domain['domid']}\n")
        self.domains.put(self.uuid, name=self.name, pauses=domain["pauses"] - 1)
        return 0


if __name__ == "__main__":
    if sys.argv[2:] == ["list", "0"]:
        sys.exit(0)
    assert sys.argv[2:] == ["migrate-receive", "-r"], sys.argv
    sys.exit(_Receiver(FakeDomains(Path(sys.argv[1]))).run())
