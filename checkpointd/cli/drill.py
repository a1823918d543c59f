"""checkpointd drill: test a failover with an isolated copy of a guest's replica."""

from __future__ import annotations

import argparse
import ipaddress
from typing import Final

from checkpointd.admin import drill
from checkpointd.cli import arguments
from checkpointd.cli.declaration import Kind, Role, declare
from checkpointd.daemon.drill import DrillOutcome, DrillSettings
from checkpointd.daemon.host_config import tolerant_timeout_factor
from checkpointd.daemon.units import MINUTE, parse_duration, parse_size
from checkpointd.util import codec
from checkpointd.util.errors import DrillAbortedError, DrillFailedError, UsageError
from checkpointd.util.shell_probe import require_command

TIMEOUT: Final = MINUTE  # ns; a guest resumes within seconds
MIN_BUFFER: Final = 1 << 20  # bytes; the largest single write to an overlay

DESCRIPTION = f"""\
Test that a guest would fail over. The standby starts a copy of the replica, with private disk writes and an isolated
network. It verifies that the copy runs, runs a probe against it if there is one, and removes it.

The guest stays protected, and a real failover takes precedence. The standby needs free memory for the copy. `status`,
`history` and the metrics have the result. The exit code is {DrillFailedError.exit_code} if the drill has failed, and \
{DrillAbortedError.exit_code} if it was refused or aborted.

In a pair, and with --probe or --probe-source, run it on the standby. Otherwise run it on any host."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("guest", metavar="GUEST", help="the guest's name or UUID")
    parser.add_argument(
        "--probe",
        metavar="COMMAND",
        help="a shell command that must exit with 0; on Xen it reaches only the copy, at the guest's own address "
        "(default: the standby's /etc/checkpointd/probes/GUEST, if that exists)",
    )
    parser.add_argument(
        "--timeout",
        type=parse_duration,
        metavar="TIME",
        help="the time for the copy to start, and again for the probe (default: 1m, multiplied by timeout-factor)",
    )
    other = arguments.other_options(parser)
    other.add_argument(
        "--probe-source",
        type=ipaddress.ip_interface,
        metavar="ADDRESS",
        help="the address from which the probe connects to a Xen guest (default: those of the standby)",
    )
    other.add_argument(
        "--buffer",
        type=parse_size,
        default="128MiB",
        metavar="SIZE",
        help="memory for what the guest overwrites during the drill, and again for the copy's disk writes (default: "
        "128MiB)",
    )
    declare(parser, Kind.CHANGE, on=Role.STANDBY, forward=("timeout", "buffer"), secret=("probe",))


def run(args: argparse.Namespace) -> int:
    if args.buffer < MIN_BUFFER or args.timeout == 0:
        raise UsageError("The drill was not started. Set --buffer to at least 1MiB, and --timeout to more than 0.")
    require_command(args.probe)
    secondary, guest = drill.find_replica(args.run_dir, args.guest)
    probe = args.probe or drill.installed_probe(guest.name)
    settings = DrillSettings(
        timeout_ns=args.timeout or TIMEOUT * tolerant_timeout_factor(),
        buffer=args.buffer,
        probe=bool(probe),
        probe_source=str(args.probe_source or ""),
    )
    result = drill.drill(secondary, guest, settings, probe, args.result)
    args.result.data["drill"] = codec.encode(result)
    if result.outcome is not DrillOutcome.PASSED:
        error = DrillFailedError if result.outcome is DrillOutcome.FAILED else DrillAbortedError
        raise error(f"{guest.name}: {result}")
    args.result.line(f"{guest.name}: {result}")
    return 0
