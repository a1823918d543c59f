"""The primary's machine in tests of the watcher and of release: a domain of files, engines that are real processes, and
their watchers (file_domain.py).
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.fakes import file_domain
from tests.support.fakes.file_domain import SERVER, FileDomain
from tests.support.processes import TIMEOUT, state_of, until
from tests.support.rigs.wire import SESSION, Rig

LONG = 600.0  # s; a limit of silence that no test comes near
PROGRAM = [sys.executable, file_domain.__file__]


class Side:
    def __init__(self, directory: Path) -> None:
        self.run_dir = directory / "run"
        self.domain = FileDomain(directory / "domain")
        self.domain.place.mkdir()
        self.engines: list[subprocess.Popen[str]] = []
        self.watchers: list[int] = []

    def engine(
        self, limit: float = LONG, stderr: int | None = None, faults: str = "", *, known_to: Rig | None = None
    ) -> subprocess.Popen[str]:
        """An engine that has suspended the domain, with its watcher. The watcher can reach the secondary `known_to`.
        `faults`: see checkpointd/util/failpoints.py.
        """
        engine = subprocess.Popen(
            [*PROGRAM, "engine", str(self.domain.place), str(self.run_dir), str(limit)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
            bufsize=1,
            start_new_session=True,
            env={**os.environ, "CHECKPOINTD_FAULTS": faults} if faults else None,
        )
        self.engines.append(engine)
        self.watchers.append(int(self.says(engine)))
        if known_to:
            self.introduce(engine, known_to)
        return engine

    def says(self, engine: subprocess.Popen[str]) -> str:
        assert engine.stdout is not None
        assert select.select([engine.stdout], [], [], TIMEOUT)[0], "the engine says nothing"
        return engine.stdout.readline().strip()

    def order(self, engine: subprocess.Popen[str], line: str) -> None:
        assert engine.stdin is not None
        engine.stdin.write(line + "\n")

    def introduce(self, engine: subprocess.Popen[str], rig: Rig, session: int = SESSION) -> None:
        pair, end = rig.primary_keys.own(), rig.endpoint
        keys = f"{end.key.decode()} {pair.public.decode()} {pair.secret.decode()}"
        self.order(engine, f"contact {end.host} {end.control_port} {keys} {session}")
        assert self.says(engine) == "told"

    def released(self) -> bool:
        return not any(map(self.domain.has, ("suspended", "log", f"ioreq-{SERVER}")))

    def gone(self, pid: int) -> bool:
        return state_of(pid) in ("", "Z")

    def close(self) -> None:
        for engine in self.engines:
            engine.kill()
            engine.wait(TIMEOUT)
            for pipe in (engine.stdin, engine.stdout):
                assert pipe is not None
                pipe.close()
        for pid in self.watchers:
            if not self.gone(pid):
                os.kill(pid, signal.SIGKILL)
            until(lambda pid=pid: self.gone(pid), "end of the watcher")  # type: ignore[misc] # mypy has no type for a default


@contextmanager
def side_in(directory: Path) -> Iterator[Side]:
    """Closed at the end, which must leave nothing behind."""
    before = len(os.listdir("/proc/self/fd"))
    side = Side(directory)
    yield side
    side.close()
    # A rig beside it has seen connections end, which takes it a moment.
    until(lambda: len(os.listdir("/proc/self/fd")) <= before, "end of all descriptors")
