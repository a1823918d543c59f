"""`traced_secondary.py FILE OPTION...` is `checkpointd secondary OPTION...`, but records when it passes each failpoint.

Once it has unpaused a guest, it writes FILE: a JSON object with the monotonic time (s) of each point's last hit.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from unittest import mock

from checkpointd.cli.main import main
from checkpointd.util import failpoints

DECIDED, PROMOTING, RUNNING = "secondary.after-fence", "secondary.before-start", "xl.after-unpause"


def run(file: Path, options: list[str]) -> int:
    times: dict[str, float] = {}
    point = failpoints.point

    def traced(name: str) -> None:
        times[name] = time.monotonic()
        if name == RUNNING:
            file.with_suffix(".new").write_text(json.dumps(times))
            file.with_suffix(".new").replace(file)
        point(name)

    with mock.patch.object(failpoints, "point", traced):
        return main(["secondary", *options])


if __name__ == "__main__":
    sys.exit(run(Path(sys.argv[1]), sys.argv[2:]))
