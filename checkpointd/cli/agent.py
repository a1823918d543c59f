"""checkpointd agent: run this host's part of the cluster, and serve the metrics of its daemons."""

from __future__ import annotations

import argparse

from checkpointd.cli import arguments
from checkpointd.cli.declaration import Kind, declare
from checkpointd.daemon import options
from checkpointd.daemon.config import AgentOptions

DESCRIPTION = """\
Run this host's part of the cluster: start the secondary and the primaries, fail guests over, and choose their standbys.
checkpointd.service runs this command. Stopping or restarting it disturbs no guest, but no guest can fail over to this
host or change its standby meanwhile.

The agent also serves the metrics of all daemons on this host at one address, for Prometheus, and runs the event hook.
On a host of a pair, it does nothing else. Run it as the daemons' user or as root.

  checkpointd agent                             for a Prometheus server on this host
  checkpointd agent --metrics 192.0.2.1:10948   for a remote one; there is no authentication

The dashboard, the alerts and their routing are in deploy/grafana and deploy/prometheus of the source tree."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [--metrics IP:PORT] [option ...]"
    options.add_arguments(parser, AgentOptions, ("metrics", "event_hook"))
    declare(parser, Kind.SERVICE)


def run(args: argparse.Namespace) -> int:
    parsed = arguments.initial_options(AgentOptions, args)
    # Imported late, because --help does not need prometheus_client.
    from checkpointd.cluster.agent.main import run_agent

    return run_agent(parsed)
