"""checkpointd exporter: serve the metrics of all daemons of this host at one address."""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.admin.daemons import blocked_guests
from checkpointd.daemon import options
from checkpointd.daemon.config import ExporterOptions

if TYPE_CHECKING:
    import argparse

DESCRIPTION = """\
Serve the metrics of all daemons on this host at one address, for Prometheus. The address is stable while guests
start, stop and reboot. Run it as the daemons' user or as root.

  checkpointd exporter                             for a Prometheus server on this host
  checkpointd exporter --metrics 192.0.2.1:10948   for a remote one; there is no authentication

Dashboards and alert rules are in deploy/grafana and deploy/prometheus of the source tree."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [--metrics HOST:PORT] [option ...]"
    options.add_arguments(parser, ExporterOptions)


def run(args: argparse.Namespace) -> int:
    parsed = options.load(ExporterOptions, args)
    from checkpointd.daemon import exporter  # imported late, because --help does not need prometheus_client

    return exporter.run(parsed, lambda: [(guest.domain, guest.uuid) for guest in blocked_guests(parsed.run_dir)])
