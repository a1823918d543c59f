"""Checks that a local guest can join the cluster, and that this host can be the standby of a guest.

They include the checks of `checkpointd check` that one host can run alone.
"""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Mapping
from contextlib import suppress

from checkpointd.cluster.local import volumes
from checkpointd.daemon import host_config
from checkpointd.daemon.config import PrimaryOptions
from checkpointd.ha.ownership import Copy, Ownership
from checkpointd.ha.requests import PairState
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import DomainInfo, Hypervisor
from checkpointd.primary.preflight.gather import gather_local
from checkpointd.primary.preflight.local_checks import run_checks
from checkpointd.secondary.guest.readiness import ReadinessCheck
from checkpointd.util.check_result import Verdict
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import UnsupportedGuestError
from checkpointd.util.problem import Problem


class _RefusedError(Exception):
    """Carries a refusal out of volumes.provided(), which then undoes its work."""


def require_protectable(info: DomainInfo, environment: Mapping[str, str]) -> None:
    """Raise UnsupportedGuestError with every reason for which a primary with this environment could not protect a local
    guest. Raises UsageError if its configuration is invalid.
    """
    flags = argparse.Namespace(uuid=info.uuid, unsafe_disk="no", unsafe_output="no")  # a cluster allows neither
    facts, _ = gather_local(host_config.load(PrimaryOptions, flags, environment))
    refusals = [each for each in run_checks(facts) if each.verdict is Verdict.REFUSED]
    if refusals:
        reasons = "".join(f"\n  {each.name}: {each.message} {each.hint}".rstrip() for each in refusals)
        raise UnsupportedGuestError(
            f"{shlex.quote(info.name)} cannot be protected, so nothing was changed. The --unsafe-disk and "
            f"--unsafe-output options do not apply in a cluster.{reasons}"
        )


def prepare(
    info: DomainInfo,
    sparse: Mapping[str, int],
    hypervisor: Hypervisor,
    records: OwnershipStore,
    readiness: ReadinessCheck,
    host: str,
) -> Problem | None:
    """Provide a guest's volumes, and run the readiness check with them. After a refusal, nothing has changed. Takes
    about a second, and longer if it creates volumes. `sparse`: see requests.SparseDisks. `host`: this host's name.
    Raises CheckpointdError.
    """
    with suppress(_RefusedError), volumes.provided(hypervisor, records, info, sparse, host):
        if problem := readiness.problem(info):
            raise _RefusedError
        hypervisor.volumes(info)  # that check omits them during a session, and `configure` may have changed the disks
    return problem


def pair_state(record: Ownership) -> PairState:
    """Describe this host's record of a guest that `checkpointd protect` is about to add to the cluster."""
    return PairState(term=record.term, managed=record.arbiter is ArbiterKind.CLUSTER, obstacle=_obstacle(record))


def _obstacle(record: Ownership) -> Problem | None:
    name = record.display_name
    hint = (
        "Make sure that no other host runs it or can start it. Then run "
        f"`checkpointd standalone {shlex.quote(name)} --force` on its host."
    )
    if record.conflict:
        return record.conflict
    if record.copy is not Copy.CURRENT:
        return Problem("not-owner", f"By its ownership record, this host may not be the owner of {name}.", hint)
    if record.replicated:
        return Problem("possible-replica", f"A former secondary may still have a replica of {name}.", hint)
    return None
