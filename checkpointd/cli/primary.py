"""checkpointd primary: protect one guest of this host."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from checkpointd.cli.progress import Progress
from checkpointd.daemon import options as settings
from checkpointd.daemon.config import PrimaryOptions

if TYPE_CHECKING:
    import argparse

DESCRIPTION = """\
Protect a guest of this host: stop it for a moment at a fixed interval, copy what it has changed since
the last time (an epoch), let it run on, and send the epoch to a secondary. Packets of the guest leave
only once the secondary has the epoch in which they were sent.

  checkpointd primary --domid 4                          a secondary on this machine
  checkpointd primary --domid 4 --secondary standby.lan  on another (first: checkpointd keys --help)

SIGTERM or Ctrl-C ends protection in order, and the guest goes on unprotected. SIGHUP, which a closed
terminal sends, changes nothing. Changed options need a restart."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s --domid DOMID [--secondary HOST] [--interval TIME] [option ...]"
    settings.add_arguments(parser, PrimaryOptions)


def run(args: argparse.Namespace) -> int:
    options = settings.load(PrimaryOptions, args)
    from checkpointd.primary import main  # only now: wrong options are reported without loading the engine

    if not sys.stderr.isatty() or options.log_format != "text":
        return main.run_primary(options)
    with Progress("first copy") as progress:
        return main.run_primary(options, progress.update)
