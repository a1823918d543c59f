"""checkpointd check: check whether a guest can be protected, and whether a failover would work."""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from typing import TYPE_CHECKING

from checkpointd.cli.declaration import Kind, Role, declare
from checkpointd.cli.stdio import printable
from checkpointd.cluster.membership import Membership
from checkpointd.daemon import options
from checkpointd.daemon.config import PrimaryOptions
from checkpointd.util.errors import DOCS, CheckpointdError

if TYPE_CHECKING:
    from checkpointd.util.check_result import CheckResult

SCHEMA = 3  # of --json; increases when a field is removed or changes its meaning

# The options of the primary that can change the result.
EVERYDAY_OPTIONS = ("guest", "secondary", "mode")
OTHER_OPTIONS = (
    *("domid", "uuid", "namespace", "hypervisor", "config", "run_dir", "state_dir"),
    *("interval", "buffer_memory", "mapping_budget", "compression"),
    *("on_peer_loss", "fence_command", "fence_check", "unsafe_disk", "unsafe_output", "unsafe_untested_xen"),
)
_FORWARDED = ("uuid", "mode", "estimate", "interval", "buffer_memory", "mapping_budget", "compression")

DESCRIPTION = f"""\
Check whether a guest can be protected, and whether a failover would work. The command inspects this host and the
guest, and queries the secondary. It does not change the guest. It reads the same file and environment as
`checkpointd primary`. On a Xen release that was not tested in the lab, it runs a self-test on a scratch domain.

  checkpointd check web --secondary 192.0.2.2
  checkpointd check web --secondary 192.0.2.2 --mode colo
  checkpointd check web --secondary 192.0.2.2 --estimate

The last line recommends a --mode, with the reason. With --estimate, that also depends on the guest's load. A guest that
has a primary is checked in that primary's mode, unless --mode is given.

--estimate measures for about five seconds how fast the guest changes its memory and disks, how long a pause takes, and
the rate of the link. It warns if the guest writes faster than the link. That suspends the guest briefly up to 30
times, as checkpoints would. Run it under a typical load. It also samples a guest that still needs changes, and marks
what it cannot count. For a protected guest it prints the latency, bandwidth and slowdown that the primary measures.
Either measurement warns if the guest's own suspend dominates the cost ({DOCS}/guide/guest-types.md).

In a cluster, run it on any host, and omit --secondary. For a new guest, it lists the changes that `checkpointd protect
--restart` would make, and names the type that suits it. The possible standbys check the guest as it would be
afterwards. For that they create its volumes, and remove them again. It also checks that etcd would keep its quorum
after the loss of either host, or of any zone.

Each line has a verdict: ok, warning (works, with a caveat), refused (does not work) or unknown (could not be checked).
The exit code is 0 if nothing is refused: protection would start or is running, and the secondary would fail over if
this host were lost. Otherwise it is the exit code of the first refusal."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s GUEST [--secondary IP] [--estimate] [option ...]"
    options.add_arguments(parser, PrimaryOptions, EVERYDAY_OPTIONS, OTHER_OPTIONS)
    parser.add_argument(
        "--estimate",
        action="store_true",
        help="also measure the guest's write rates and the link, or the cost of its protection",
    )
    declare(parser, Kind.QUERY, on=Role.OWNER, forward=_FORWARDED)


def run(args: argparse.Namespace) -> int:
    parsed = options.load(PrimaryOptions, args)
    # Imported late, so that invalid options are reported quickly.
    from checkpointd.primary.preflight.gather import gather, gather_for_standby
    from checkpointd.primary.preflight.local_checks import exit_code, run_checks
    from checkpointd.primary.preflight.mode_advice import recommend_mode

    defaults = PrimaryOptions()
    membership = Membership.load(parsed.state_dir) if parsed.secondary == defaults.secondary else None
    if membership and parsed.namespace == defaults.namespace:
        parsed = replace(parsed, namespace=membership.name)
    if membership:
        parsed = replace(parsed, unsafe_disk=False, unsafe_output=False)  # a cluster allows neither
    facts = gather_for_standby(parsed) if membership else gather(parsed)
    results = run_checks(facts)
    standby = cost = sample = None
    if membership and facts.domain and not isinstance(facts.domain, CheckpointdError):
        from checkpointd.admin.cluster.guest_check import check_in_cluster  # only a member needs the etcd client

        results, standby = check_in_cluster(membership, facts, facts.domain.info.uuid, args.result)
    if args.estimate:
        from checkpointd.primary.preflight.estimate import estimate

        args.result.progress("Sampling.")
        found, cost, sample = estimate(parsed, facts, standby)
        results += found
    advice = None
    if facts.domain and not isinstance(facts.domain, CheckpointdError):
        advice = recommend_mode(facts.domain, results)
        results.append(advice.result)
    code = exit_code(results)
    args.result.data = {
        "schema": SCHEMA,
        "exit_code": code,
        "items": [asdict(result) for result in results],
        "recommended_mode": advice.mode if advice else None,
        "cost": asdict(cost) if cost else None,
        "sample": asdict(sample) if sample else None,
    }
    args.result.line("\n".join(lines(results)))
    return code


def lines(results: Sequence[CheckResult]) -> Iterator[str]:
    """Format each result as a line with verdict, name and message, followed by a line with any hint."""
    width = max(len(result.name) for result in results)
    for result in results:
        yield f"{result.verdict:8} {result.name:{width}}  {printable(result.message)}"
        if result.hint:
            yield f"{'':8} {'':{width}}    -> {printable(result.hint)}"
