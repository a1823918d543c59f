"""Stores the result of each guest's last passed or failed drill on this host, in drills/UUID.json."""

from __future__ import annotations

import logging
from pathlib import Path

from checkpointd.daemon.drill import DrillResult
from checkpointd.util import atomic, codec, state_file
from checkpointd.util.errors import StateError

log = logging.getLogger(__name__)


class DrillResults:
    """Each guest's last drill result, in memory and in a file. One thread stores results, and any may read them. File
    errors are only logged, because no failover depends on the files.
    """

    def __init__(self, host_dir: Path) -> None:
        self._directory = host_dir / "drills"
        self._results: dict[str, DrillResult] = {}  # by UUID
        for path in self._directory.glob("*.json"):
            try:
                self._results[path.stem] = state_file.loads(DrillResult, path.read_bytes(), path, lenient=True)
            except (OSError, StateError, codec.CodecError) as error:
                log.warning("Cannot read %s: %s. `status` omits that drill. Run `checkpointd drill`.", path, error)

    def get(self, uuid: str) -> DrillResult | None:
        return self._results.get(uuid)

    def store(self, uuid: str, result: DrillResult) -> None:
        """Replace the guest's result. Blocks on I/O."""
        self._results[uuid] = result
        try:
            state_file.check_files([self._directory / f"{uuid}.json"])
            atomic.make_directory(self._directory)
            atomic.put(self._directory, f"{uuid}.json", state_file.dumps(result))
        except (OSError, StateError) as error:
            log.warning(
                "%s: Cannot store the drill's result, so a restart of the secondary loses it: %s. Check %s.",
                uuid,
                error,
                self._directory,
            )
