"""checkpointd secondary: keep replicas of guests, and fail over when their host is lost."""

from __future__ import annotations

import argparse

from checkpointd.cli import arguments
from checkpointd.cli.declaration import Kind, declare
from checkpointd.daemon import options
from checkpointd.daemon.config import SecondaryOptions

DESCRIPTION = """\
Keep replicas of any number of guests. When a primary's heartbeats stop, fence it, and resume its guest here from the
last acknowledged epoch. No guest is started unless fencing succeeds.

  checkpointd secondary                      for primaries on this host
  checkpointd secondary --listen 192.0.2.7   for remote primaries; exchange keys first: checkpointd keys --help

SIGTERM or Ctrl-C stops the secondary and discards its replicas. Guests that have failed over continue to run. If a
guest has stopped on its primary and is not running here yet, the secondary completes the failover first. SIGHUP and
`checkpointd reload` apply sync-rate, storage-paths and allow-guest-settings. Other options need a restart."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [--listen ADDRESS] [option ...]"
    options.add_arguments(parser, SecondaryOptions, ("listen", "peer_timeout", "fence_command"))
    declare(parser, Kind.SERVICE)


def run(args: argparse.Namespace) -> int:
    parsed = arguments.initial_options(SecondaryOptions, args)
    from checkpointd.secondary import main  # imported late, so that invalid options are reported quickly

    return main.run_secondary(parsed, lambda: arguments.current_options(SecondaryOptions, args))
