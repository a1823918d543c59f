"""In dom0: a failover on one host. A guest's checkpoint is recorded, the guest is destroyed, and a scripted engine then
replays the checkpoint to a real secondary.
"""

from __future__ import annotations

import json
import os
import pickle
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path

from checkpointd.daemon.config import SecondaryOptions
from checkpointd.hypervisor.base import DomainInfo, HostIdentity, UnsafeOptions
from checkpointd.hypervisor.xen.core.lib import open_libs
from checkpointd.hypervisor.xen.hypervisor import XenHypervisor
from checkpointd.hypervisor.xen.restore.domains import LocalXenDomains
from checkpointd.hypervisor.xen.restore.paused_domain import DomainEntry
from checkpointd.native import CaptureResult
from checkpointd.util.spawn import module_command
from checkpointd.wire import messages
from checkpointd.wire.frames import Kind
from checkpointd.wire.keys import KeyStore
from checkpointd.wire.sockets import new_context
from tests.support import ROOT
from tests.support.fakes.disk_writes import written
from tests.support.lab.daemons import STATE
from tests.support.lab.guests import STORAGE_PATHS, STORE, STORED_TO, Guest, ticks
from tests.support.rigs import traced_secondary
from tests.support.rigs.bare_engine import LIMIT, MIB, Engine
from tests.support.rigs.rollback import run
from tests.support.rigs.secondary import ScriptedEngine

RUN_DIR, CONSOLES = Path("/run/checkpointd"), Path("/var/log/xen/console")
POLL_INTERVAL = 0.5  # s; rare, because polling takes the host's only processor from what is measured
PART_FRAMES = 16  # of 1 MiB at most, so that a part fits into the receive buffer
CHUNK = 1 << 16  # bytes of pfn words or of disk data in one frame


def until(condition: Callable[[], object], what: str) -> None:
    end = time.monotonic() + LIMIT
    while not condition():
        assert time.monotonic() < end, f"timed out: {what}"
        time.sleep(POLL_INTERVAL)


def wait_for_reports(guest: Guest) -> None:
    """Wait until the guest has verified its memory twice from now on, and has written to its disk if it has one."""

    def counts() -> tuple[int, int]:
        text = "".join(log.read_text(errors="replace") for log in CONSOLES.glob(f"guest-{guest.name}*.log"))
        assert "CORRUPT" not in text, text
        return len(ticks(text)), text.count("\nstored ") if guest.store else len(ticks(text))

    before = counts()
    until(lambda: all(now >= then + 2 for now, then in zip(counts(), before, strict=True)), "the guest's reports")


def _reset_host() -> None:
    """Leave a blank volume, and no record of any guest."""
    for path in Path(STATE).glob("*"):
        if path.is_dir() and path.name != "keys":
            shutil.rmtree(path)
    Path(STORE).unlink(missing_ok=True)
    Path(STORE).write_bytes(bytes(STORED_TO * MIB))


class _RecordingEngine(Engine):
    """Writes each capture to files, as the frames of parts."""

    def __init__(self, domid: int, folder: Path) -> None:
        super().__init__(domid)
        self.parts: list[Path] = []
        self._folder = folder

    def record(self, kind: Kind, payloads: Sequence[bytes | memoryview]) -> None:
        for at in range(0, len(payloads), PART_FRAMES):
            self.parts.append(self._folder / f"part-{len(self.parts)}")
            self.parts[-1].write_bytes(pickle.dumps([(kind, bytes(each)) for each in payloads[at : at + PART_FRAMES]]))

    def _apply(self, outcome: CaptureResult) -> CaptureResult:
        if outcome.status == 0:
            for kind, pfns in ((Kind.UNPOPULATED, self.arena.gone_pfns), (Kind.ZERO, self.arena.zero_pfns)):
                words = bytes(pfns)
                self.record(kind, [words[at : at + CHUNK] for at in range(0, len(words), CHUNK)])
            self.record(Kind.PAGES, self.arena.records)
        self.carried.clear()
        return outcome


@dataclass(frozen=True)
class Recording:
    """One checkpoint of a guest that no longer exists."""

    info: DomainInfo
    static_records: bytes
    context: bytes
    parts: list[Path]

    @classmethod
    def of(cls, guest: Guest, folder: Path, prepare: Callable[[int], None] = lambda _: None) -> Recording:
        """Boot the guest, and record it into `folder`. `prepare` gets its domid first."""
        _reset_host()
        (folder / "guest.cfg").write_text(guest.config())
        run("xl", "create", "-q", "-e", str(folder / "guest.cfg"))
        try:
            domid = int(run("xl", "domid", guest.name))
            wait_for_reports(guest)
            prepare(domid)
            run("xl", "pause", guest.name)  # to leave the processor to the pre-copy
            info = XenHypervisor(RUN_DIR, UnsafeOptions(disk=False, output=False, untested=False)).find(domid=domid)
            with closing(_RecordingEngine(domid, folder)) as engine:
                while engine.precopy().remaining > engine.arena.capacity // 2:
                    pass
                run("xl", "unpause", guest.name)
                engine.epoch(stay=True)
                run("xl", "pause", guest.name)  # closing the engine resumes it
                static_records, context = engine.static_records(), bytes(engine.arena.context)
        finally:
            run("xl", "destroy", guest.name)
        if guest.store:
            disk = Path(STORE).read_bytes()
            engine.record(Kind.WRITES, [written(0, at, disk[at : at + CHUNK]) for at in range(0, len(disk), CHUNK)])
        return cls(replace(info, host=HostIdentity("another-host", 0, 0)), static_records, context, engine.parts)


class Standby:
    """This host as the standby of a recorded guest."""

    def __init__(self, undo: ExitStack, folder: Path, recording: Recording, peer_timeout: int) -> None:
        """`peer_timeout`: in seconds."""
        self._undo = undo
        self._recording = recording
        self._peer_timeout = peer_timeout
        self._trace, self._log = folder / "trace.json", folder / "secondary.log"
        self._domains = undo.enter_context(closing(LocalXenDomains(open_libs())))
        undo.callback(self._clean_up)
        self._primary = undo.enter_context(ExitStack())
        _reset_host()
        if recording.info.disks:
            run("checkpointd", "disk", "assign", recording.info.uuid, STORE)

    @property
    def domain(self) -> DomainEntry | None:
        return next(iter(self._domains.all_of(self._recording.info.uuid)), None)

    @property
    def log(self) -> str:
        return self._log.read_text()

    def start(self, faults: str = "") -> subprocess.Popen[bytes]:
        """Start a secondary with these failpoints armed."""
        options = ["--unsafe-no-fencing", "--listen=127.0.0.1", "--receive-buffer=128MiB"]
        options += [f"--storage-paths={STORAGE_PATHS}"]
        options += [f"--{name}-timeout={self._peer_timeout}s" for name in ("peer", "engine-restart")]
        command = module_command(traced_secondary.__name__, str(self._trace), *options)
        environment = {**os.environ, "CHECKPOINTD_FAULTS": faults, "PYTHONPATH": str(ROOT)}
        with self._log.open("ab") as log:
            process = self._undo.enter_context(subprocess.Popen(command, env=environment, stdout=log, stderr=log))
        self._undo.callback(process.kill)
        return process

    def protect(self) -> int:
        """Replay the checkpoint, and return the domid of the replica. Heartbeats continue until lose_primary()."""
        recording, context, defaults = self._recording, new_context(), SecondaryOptions()
        self._primary.callback(context.term)
        until(lambda: run("ss", "-Hlnt", f"sport = {defaults.bulk_port}"), "the secondary's start")
        engine = ScriptedEngine(
            context,
            KeyStore(Path(STATE, "keys")),
            (defaults.control_port, defaults.bulk_port),
            session=1,
            info=recording.info,
            static=recording.static_records,
            tail=recording.context,
            heartbeat_s=self._peer_timeout / 10,
        )
        self._primary.callback(engine.close)

        def wait(kind: type, count: int = 1) -> None:
            def arrived() -> bool:
                got = list(engine.got)
                assert not [each for each in got if isinstance(each, messages.Refused | messages.ResyncRequest)], got
                return sum(isinstance(each, kind) for each in got) >= count

            until(arrived, kind.__name__)

        wait(messages.HelloAck)
        for number, part in enumerate(recording.parts):
            engine.send(engine.frames(1, {}, part=number, final=False, more=pickle.loads(part.read_bytes())))
            wait(messages.Ack, number + 1)
        engine.send(engine.frames(1, {}, part=len(recording.parts)))
        wait(messages.Ack, len(recording.parts) + 1)
        engine.wait_committed()
        until(lambda: "checkpointd-scratch" not in run("xl", "list"), "the end of the context check")
        assert self.domain is not None
        return self.domain.domid

    def lose_primary(self) -> None:
        self._primary.close()

    def wait_running(self) -> dict[str, float]:
        """Wait until a secondary has unpaused the guest, and return its trace (traced_secondary.py)."""
        until(self._trace.exists, "the failover")
        return dict(json.loads(self._trace.read_text()))

    def _clean_up(self) -> None:
        sys.stderr.write(self.log)  # pytest shows it after a failure
        if found := self.domain:
            self._domains.destroy(found.domid, LIMIT)
