"""checkpointd secondary: keep replicas of guests, and go on with them when their host is lost."""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.daemon import options as settings
from checkpointd.daemon.config import SecondaryOptions

if TYPE_CHECKING:
    import argparse

DESCRIPTION = """\
Keep replicas of any number of guests. When a primary falls silent, make sure that its guest is
stopped, and run the guest here from its last acknowledged epoch. Nothing is started without that proof.

  checkpointd secondary                      for primaries on this machine
  checkpointd secondary --listen 192.0.2.7   for others (first: checkpointd keys --help)

SIGTERM or Ctrl-C ends the secondary and drops its replicas; guests that it has taken over run on. If a
guest is stopped on the other side and does not run here yet, the secondary first starts it. SIGHUP, which
a closed terminal sends, changes nothing. Changed options need a restart."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [--listen ADDRESS] [option ...]"
    settings.add_arguments(parser, SecondaryOptions)


def run(args: argparse.Namespace) -> int:
    options = settings.load(SecondaryOptions, args)
    from checkpointd.secondary import main  # only now: wrong options are reported without loading the standby

    return main.run_secondary(options)
