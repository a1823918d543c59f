"""checkpointd primary: protect one guest of this host."""

from __future__ import annotations

import argparse

from checkpointd.cli import arguments
from checkpointd.cli.declaration import Kind, declare
from checkpointd.cli.progress import progress_bar
from checkpointd.daemon import options
from checkpointd.daemon.config import PrimaryOptions
from checkpointd.primary.reload import Reloader

DESCRIPTION = """\
Protect a guest on this host. When the guest has sent network output, or at a fixed --interval, the primary briefly
suspends it, copies its changes since the last checkpoint (an epoch), resumes it, and sends the epoch to the secondary.
The output is buffered until the secondary acknowledges the epoch that produced it. With --mode colo the secondary also
runs the guest, and output leaves as soon as both have produced it. With --mode disks the guest is never suspended: an
epoch has only its disk writes, and a failover reboots it.

  checkpointd primary web --secondary 192.0.2.2    after `keys trust`
  checkpointd primary --domid 4 --interval 100ms   with a local secondary

SIGTERM or Ctrl-C stops protection cleanly, and the guest continues unprotected. `checkpointd reload` changes options
while the guest stays protected. SIGHUP reloads the configuration file."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s GUEST [--secondary IP] [option ...]"
    options.add_arguments(
        parser, PrimaryOptions, ("guest", "domid", "secondary", "interval", "max_overhead", "mode", "on_peer_loss")
    )
    declare(parser, Kind.SERVICE)


def run(args: argparse.Namespace) -> int:
    overrides = options.initial_overrides()
    first = arguments.initial_options(PrimaryOptions, args, overrides)
    reloader = Reloader(lambda given: arguments.current_options(PrimaryOptions, args, given), overrides, first)
    from checkpointd.primary import main  # imported late, so that invalid options are reported quickly

    with progress_bar("initial sync") as update:
        return main.run_primary(reloader, update)
