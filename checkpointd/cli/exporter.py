"""checkpointd exporter: serve the metrics of all daemons of this host at one address."""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.daemon import options as settings
from checkpointd.daemon.client import held_alone
from checkpointd.daemon.config import ExporterOptions

if TYPE_CHECKING:
    import argparse

DESCRIPTION = """\
Serve the metrics of all daemons of this host at one address, for Prometheus. The address stays the same while guests
come, go and reboot. Run it as the user of the daemons, or as root.

  checkpointd exporter                             for a Prometheus on this host
  checkpointd exporter --metrics 192.0.2.1:10948   for one elsewhere: whoever reaches the port can read them

The dashboard for Grafana, the one that Prometheus serves itself, and the alerts are in deploy/ of the sources."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [--metrics HOST:PORT] [option ...]"
    settings.add_arguments(parser, ExporterOptions)


def run(args: argparse.Namespace) -> int:
    options = settings.load(ExporterOptions, args)
    from checkpointd.daemon import exporter  # only now: help needs no prometheus_client

    return exporter.run(options, lambda: held_alone(options.run_dir, []))
