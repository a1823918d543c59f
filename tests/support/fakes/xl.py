"""A fake of `xl migrate-receive -p` for tests without Xen, and of the hypervisor beneath it.

install() puts a program named xl into a directory for PATH. It reads its input in the same order and portions as libxc
and libxl, so the unread bytes in the pipe have the same meaning. If the input ends early, it destroys the domain.
Sources: xg_sr_restore.c, libxl_stream_read.c and xl_migrate.c of Xen 4.17 and 4.20.
tests/system/xen/inside/test_xl_restorer.py runs the same scenarios with the real xl.

A domain's memory is a file. As in Xen, new frames are not zero, and a mapping outlives the domain.

Faults are injected by files in the directory `faults`: `no-domain`, `fail` (a message), `bad-policy`, `no-finish`,
`bad-device` (the finish fails), `no-destroy` (`xl destroy` fails), `memory` (pages per domain), `no-map`.
"""

from __future__ import annotations

import fcntl
import json
import os
import struct
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

if __name__ != "__main__":  # the program needs none of these, and they would triple its start time
    import ctypes
    import mmap

    from checkpointd.hypervisor.xen.restore.paused_domain import DomainEntry
    from checkpointd.native import Bitmap
    from checkpointd.util.errors import HypervisorError

PAGE = 4096
MAP_FIXED = 0x10
XTAB = 0xF
END, PAGE_DATA, STATIC_DATA_END = 0, 1, 0x10
EMULATOR_CONTEXT = 3  # libxl's
CONTEXT_OFFSET = 40  # bytes; of the body of HVM_CONTEXT, which follows X86_TSC_INFO
REFERENCE_TSC = b"\x01" * PAGE
VIRIDIAN_PAGES = {15: {24: REFERENCE_TSC}, 17: {0: bytes(PAGE), 16: bytes(PAGE)}}  # by entry type and MSR offset


class FakeDomains:
    """A DomainControl whose domains are files in a directory, which tests can inspect."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "faults").mkdir(exist_ok=True)
        (folder / "domains").mkdir(exist_ok=True)
        self.ran: set[int] = set()  # the domids that were unpaused with registers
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
        if domain["pauses"] + by == 0 and "context" in domain:
            self.ran.add(domain["domid"])

    def pages(self, uuid: str) -> dict[int, bytes]:
        """Return the domain's memory by pfn."""
        domain = self.the(uuid)
        with self._frames(domain["domid"]) as frames:
            return {pfn: os.pread(frames, PAGE, pfn * PAGE) for pfn in domain.get("pfns", ())}

    @contextmanager
    def _frames(self, domid: int) -> Iterator[int]:
        frames = os.open(self.folder / f"{domid}.memory", os.O_RDWR | os.O_CREAT)
        try:
            yield frames
        finally:
            os.close(frames)

    def load_viridian_pages(self, uuid: str, records: bytes) -> None:
        """Clear the pages that the Viridian entries of the HVM context in `records` enable, as Xen does at a load. It
        then writes the reference TSC page for this host.
        """
        domain, at = self.the(uuid), CONTEXT_OFFSET
        with self._frames(domain["domid"]) as frames:
            while at + 8 <= len(records):
                kind, _, length = struct.unpack_from("<HHI", records, at)
                for offset, content in VIRIDIAN_PAGES.get(kind, {}).items():
                    (msr,) = struct.unpack_from("<Q", records, at + 8 + offset)
                    if msr & 1 and msr // PAGE in domain.get("pfns", ()):
                        os.pwrite(frames, content, msr // PAGE * PAGE)
                at = at + 8 + length if kind else len(records)

    def devices(self, uuid: str) -> bytes:
        """Return the record from which the finished domain's device model was started; b"": it has none."""
        return (self.folder / f"{uuid}.devices").read_bytes()

    def inject(self, name: str, text: str = "") -> None:
        (self.folder / "faults" / name).write_text(text)

    def repair(self, name: str) -> None:
        (self.folder / "faults" / name).unlink()

    def fault(self, name: str) -> str | None:
        try:
            return (self.folder / "faults" / name).read_text()
        except FileNotFoundError:
            return None

    def find(self, uuid: str) -> DomainEntry | None:
        """Return the domain that the fake xl has created."""
        domain = self.get(uuid)
        return (
            DomainEntry(domain["domid"], domain["name"], paused=domain["pauses"] > 0, shut_down="shutdown" in domain)
            if domain
            else None
        )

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

    def resume_device_model(self, domid: int) -> None:
        if "qemu" in self.the(uuid := self._uuid(domid)):
            self.put(uuid, qemu="running")

    def has_run(self, domid: int) -> bool:
        return domid in self.ran

    def nr_pfns(self, domid: int) -> int:
        return max(self._pfns(domid)) + 1

    def _pfns(self, domid: int) -> set[int]:
        return set(self.the(self._uuid(domid)).get("pfns", ()))

    def populate(self, domid: int, pfns: range) -> None:
        held, limit = self._pfns(domid), self.fault("memory")
        granted = pfns if limit is None else pfns[: max(0, int(limit) - len(held))]
        with self._frames(domid) as frames:
            os.pwrite(frames, b"\xc2" * PAGE * len(granted), pfns.start * PAGE)
        self.put(self._uuid(domid), pfns=sorted({*held, *granted}))
        if granted != pfns:
            raise HypervisorError(f"Xen has no free memory for domain {domid}.")

    def map_pages(self, domid: int, pfns: range, address: int) -> None:
        assert self._pfns(domid).issuperset(pfns)
        fails = self.fault("no-map") is not None
        protection = 0 if fails else mmap.PROT_READ | mmap.PROT_WRITE
        with self._frames(domid) as frames:
            mapped = _mmap(
                address, len(pfns) * PAGE, protection, mmap.MAP_SHARED | MAP_FIXED, frames, pfns.start * PAGE
            )
        assert mapped == address
        if fails:
            raise HypervisorError(f"Cannot map the memory of domain {domid}.")

    def map_present(self, domid: int, pfns: range) -> tuple[int, bytes] | None:
        held = self._pfns(domid)
        if not any(present := bytes(pfn in held for pfn in pfns)):
            return None
        with self._frames(domid) as frames:
            return _mmap(0, len(pfns) * PAGE, mmap.PROT_READ, mmap.MAP_SHARED, frames, pfns.start * PAGE), present

    def free_pages(self, domid: int, pfns: Bitmap) -> None:
        self.put(self._uuid(domid), pfns=sorted(self._pfns(domid).difference(pfns)))

    def interfaces(self, domid: int) -> dict[str, str]:
        """Return no interfaces, so that no test sends gratuitous ARP on this machine."""
        return {}

    def set_memory(self, domid: int, pages: int | None = None) -> None:
        if "target" in self.the(uuid := self._uuid(domid)):
            self.put(uuid, target=(pages or len(self._pfns(domid))) * PAGE // 1024)

    def destroy(self, domid: int, timeout: float) -> None:
        if (self.folder / "faults" / "no-destroy").exists():
            raise HypervisorError(f"`xl destroy {domid}` did not finish within {timeout:g} s")
        assert domid not in (one.domid for one in self.foreign), "a foreign domain"
        (self.folder / "domains" / self._uuid(domid)).unlink()
        (self.folder / f"{domid}.memory").unlink(missing_ok=True)

    def _uuid(self, domid: int) -> str:
        for path in (self.folder / "domains").iterdir():
            if json.loads(path.read_text())["domid"] == domid:
                return path.name
        raise HypervisorError(f"no domain {domid}")


def _mmap(*arguments: int) -> int:
    call = ctypes.CDLL(None).mmap
    call.restype, call.argtypes = ctypes.c_long, [ctypes.c_long] * 6
    return int(call(*arguments))


def install(folder: Path) -> FakeDomains:
    """Create a host in `folder`, with its programs in `folder`/bin."""
    (folder / "bin").mkdir()
    program = folder / "bin" / "xl"
    program.write_text(f'#!/bin/sh\nexec "{sys.executable}" -IS "{__file__}" "{folder}" "$@"\n')
    program.chmod(0o755)
    return FakeDomains(folder)


def _log(text: str) -> None:
    with suppress(BrokenPipeError):  # the reader is gone, which xl ignores
        os.write(2, text.encode())


class EndedError(Exception):
    """The input has ended, or the restore has failed."""


def _read(nbytes: int) -> bytes:
    data = b""
    while len(data) < nbytes:
        if not (some := os.read(0, nbytes - len(data))):
            raise EndedError("Failed to read Record Header from stream")
        data += some
    return data


def read_records(last: int) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the bytes of each record before the next one of the type `last`."""
    while True:
        kind, length = struct.unpack("<II", head := _read(8))
        if kind == last:
            return
        yield kind, head + _read(length + -length % 8)


def read_config() -> Any:
    header = _read(48)
    assert header.startswith(b"Xen saved domain, xl format"), header
    length = int.from_bytes(header[44:48], "little")
    return json.loads(_read(length)[4:-1])


def read_static_records() -> None:
    assert _read(16).startswith(b"LibxlFmt")
    assert struct.unpack("<II", _read(8)) == (1, 0), "no LIBXC_CONTEXT"
    assert _read(40).startswith(b"\xff" * 8), "no image header"
    list(read_records(STATIC_DATA_END))


def read_permission() -> None:
    os.write(1, b"domain received, ready to unpause\0")
    assert _read(44) == b"domain is yours, you are cleared to unpause\0"


class _Receiver:
    def __init__(self, domains: FakeDomains) -> None:
        self.domains = domains
        self.fault = domains.fault
        self.uuid = ""
        self.name = ""

    def run(self) -> int:
        os.write(1, b"xl migration receiver ready, send binary domain data.\n")
        _log("migration target: Ready to receive domain.\n")
        if (text := self.fault("fail")) is not None:
            _log(text + "\n")
            return 1
        try:
            self.begin()
            self.finish()
        except EndedError as error:
            if self.uuid:
                (self.domains.folder / "domains" / self.uuid).unlink(missing_ok=True)
            _log(f"xc: error: {error}\nmigration target: Domain creation failed (code -3).\n")
            return 1
        return 0

    def begin(self) -> None:
        config = read_config()
        self.uuid, self.name = config["c_info"]["uuid"], config["c_info"]["name"]
        target = config.get("b_info", {}).get("target_memkb", 0)
        if self.fault("no-domain") is not None:
            time.sleep(3600)
        others = list(self.others())
        if any(d["name"] == f"{self.name}--incoming" for d in others):  # libxl__domain_rename
            _log(f'Domain with name "{self.name}--incoming" already exists.\n')
            sys.exit(1)
        with (self.domains.folder / "created").open("a") as created:  # a byte for each, so that no domid is reused
            domid = 100 + created.tell()
            created.write(".")
        self.domains.put(
            self.uuid,
            domid=domid,
            name=f"{self.name}--incoming",
            pauses=1,
            target=target,  # KiB
            xl=os.getpid(),
        )
        read_static_records()
        if self.fault("bad-policy") is not None:
            raise EndedError("Failed to set CPUID policy")

    def others(self) -> Iterator[dict[str, Any]]:
        for path in (self.domains.folder / "domains").iterdir():
            yield json.loads(path.read_text())

    def finish(self) -> None:
        context = b""
        for kind, data in read_records(END):
            if kind == PAGE_DATA:
                assert data[8:] == struct.pack("<IIQ", 1, 0, XTAB << 60), "libxc would replace the mapped frames"
            else:
                context += data
        devices = dict(read_records(END))
        assert set(devices) <= {EMULATOR_CONTEXT}
        if self.domains.get(self.uuid) is None:
            raise EndedError("Unable to restore HVM context")
        assert self.domains.the(self.uuid)["pauses"], "the guest would run without its devices"
        self.domains.put(self.uuid, context=context.hex())
        self.domains.load_viridian_pages(self.uuid, context)
        if self.fault("no-finish") is not None:
            time.sleep(3600)
        if self.fault("bad-device") is not None:
            raise EndedError("unable to add vif devices")
        (self.domains.folder / f"{self.uuid}.devices").write_bytes(devices.get(EMULATOR_CONTEXT, b""))
        read_permission()
        self.domains.put(self.uuid, name=self.name, qemu="stopped")


if __name__ == "__main__":
    if sys.argv[2:] == ["list", "0"]:
        sys.exit(0)
    assert sys.argv[2:] == ["migrate-receive", "-p"], sys.argv
    sys.exit(_Receiver(FakeDomains(Path(sys.argv[1]))).run())
