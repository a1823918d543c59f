"""Run one seed in new namespaces, and print the result as a JSON object."""

from __future__ import annotations

import argparse
import json
import sys
from dataclasses import asdict
from functools import partial
from pathlib import Path

from tests.support.chaos.operators.campaign import Campaign
from tests.support.chaos.operators.storage import CONFIGURATIONS, SEQUENCES, StorageCampaign, Tally
from tests.support.rigs.fork_server import forking
from tests.support.rigs.machines import parse_in_box


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.chaos.operators", description=__doc__)
    parser.add_argument("directory", type=Path, help="a new directory; its path must be short enough for Unix sockets")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--minutes", type=float, default=1.0)
    parser.add_argument("--bursts", type=int, help="stop after this many bursts")
    parser.add_argument("--storage", choices=CONFIGURATIONS, help="run the storage operator")
    parser.add_argument("--plant", action="store_true", help="with --storage: permit every overwrite")
    parser.add_argument("--sequence", choices=SEQUENCES, help="with --storage: repeat only this sequence")
    parser.add_argument("--count", type=int, help="with --storage: stop after this many operations")
    parser.add_argument("--tally", type=Path, help="with --count: a file in which several processes add them up")
    options = parse_in_box(parser)
    options.directory.mkdir(parents=True)
    with (options.directory / "timeline").open("w", buffering=1) as timeline:
        log = partial(print, file=timeline)
        if options.storage:
            storage = StorageCampaign(options.directory, options.storage, options.seed, log, plant=options.plant)
            (path := options.tally or options.directory / "tally").touch()
            tally = Tally(path, options.count) if options.count else None
            result = storage.run(options.minutes * 60, options.sequence, tally)
        else:
            with forking():
                campaign = Campaign(options.directory, options.seed, log)
                result = asdict(campaign.run(options.minutes * 60, options.bursts))
    sys.stdout.write(json.dumps(result) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
