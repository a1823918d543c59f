"""Checks that a local guest can join the cluster, and that this host can be the standby of a guest.

They include the checks of `checkpointd check` that one host can run alone.
"""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

from checkpointd.cluster.local import volumes
from checkpointd.daemon import host_config
from checkpointd.daemon.config import PrimaryOptions
from checkpointd.devices.block.tracking.write_evidence import INTACT, MODIFIED
from checkpointd.ha import start_gate, start_rules
from checkpointd.ha.ownership import Copy, Lineage, Ownership
from checkpointd.ha.requests import PairState, PlanConversion
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import DomainInfo, Hypervisor
from checkpointd.primary.preflight.gather import gather_local
from checkpointd.primary.preflight.local_checks import ends_with_restart, run_checks
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.guest.readiness import ReadinessCheck, check_cpu
from checkpointd.util.check_result import CheckResult, Verdict, failed, first_refusal, refused
from checkpointd.util.cpu_policy import CpuPolicy
from checkpointd.util.definition import Conversion
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import CheckpointdError, OwnershipError, RefusedError, problem_of
from checkpointd.util.problem import Problem


class _RefusedError(Exception):
    """Raised inside volumes.provided() to make it remove the volumes that it has created."""


def plan(
    hypervisor: Hypervisor,
    info: DomainInfo,
    record: Ownership,
    request: PlanConversion,
    cpus: Mapping[str, CpuPolicy],
    environment: Mapping[str, str],
) -> Conversion:
    """Check a local guest for `protect`, and return the changes that it needs and the refusals that would remain.
    `environment` is that of its future primary, and `cpus` has each host's CPU by its ID. Raises UsageError if that
    primary's configuration is invalid.
    """
    flags = argparse.Namespace(uuid=info.uuid, unsafe_disk="no", unsafe_output="no")  # a cluster allows neither
    flags.mode = request.mode
    options = host_config.load(PrimaryOptions, flags, environment)
    (facts, _), memory = gather_local(options), options.mode != "disks"
    refusals = [each for each in run_checks(facts) if each.verdict is Verdict.REFUSED]
    remaining = [each for each in refusals if not ends_with_restart(each, facts)]
    standbys = [cpu for host, cpu in cpus.items() if host in request.standbys and cpu.vendor == info.cpu.vendor]
    if memory and standbys and not any(map(info.cpu.fits, standbys)):
        refusals.append(check_cpu(info, standbys[0], [*cpus.values()]))
    try:
        restart = remaining != refusals
        planned = hypervisor.plan_conversion(
            info, [*cpus.values()], restart=restart, virtio=request.virtio, named=request.file, memory=memory
        )
        hypervisor.require_allowed(planned.info or info)  # the next boot here is from the spec
    except CheckpointdError as error:
        failure = failed("configuration", error)
        if remaining != refusals:  # their hints advise a restart by hand
            failure = replace(failure, hint="Correct this first: `protect --restart` may then make the other changes.")
        return Conversion(None, refusals=(*refusals, failure))
    if planned.refusals:  # its definition may be incomplete
        return replace(planned, refusals=(*remaining, *planned.refusals))
    if planned.info and not (planned.info.disks or planned.info.is_virtio):  # only the hotplug script disables them
        remaining += (each for each in refusals if each.code == "persistent-grants")
    if planned.info and planned.restarts:  # the start gate would apply these rules only after the shutdown
        probes = start_gate.probe_paths(hypervisor.volume_paths(planned.info))
        probes = [replace(each, evidence=INTACT if each.disk in info.disks else MODIFIED) for each in probes]
        if problem := start_rules.may_start(record, start_rules.StartAttempt("", probes), None):
            message = f"The disks of {info.name} have changed since it was last protected, so it would not boot again."
            hint = f"Shut it down, and edit its file by hand. {problem.hint}"
            remaining.append(refused("start gate", problem.code, message, hint, OwnershipError))
    return replace(planned, refusals=tuple(remaining))


def try_out(
    info: DomainInfo,
    sparse: Mapping[str, int],
    hypervisor: Hypervisor,
    records: OwnershipStore,
    readiness: ReadinessCheck,
    host: str,
    *,
    source: Lineage | None,
    memory: bool,
) -> list[CheckResult]:
    """Test whether this host can be a guest's standby: create its missing volumes, check that it could start here, and
    remove them again. Return the result of each check. With `source`, the owner's lineage, also check that the owner's
    copy may overwrite the one here. `memory`: as for ReadinessCheck. Raises nothing.
    """
    try:
        with suppress(_RefusedError), volumes.provided(hypervisor, records, info, sparse, host):
            results = readiness.results(info, memory=memory)
            if source and not first_refusal(results):
                OverwriteCheck(records, hypervisor, info.uuid).check(info, source, None)
            raise _RefusedError
    except CheckpointdError as error:
        storage = refused("peer storage", problem_of(error).code, str(error), "", RefusedError)
        return [storage, *readiness.results_without_blocking(info, memory=memory)]
    return results


def prepare(
    info: DomainInfo,
    sparse: Mapping[str, int],
    hypervisor: Hypervisor,
    records: OwnershipStore,
    readiness: ReadinessCheck,
    host: str,
    *,
    memory: bool,
) -> Problem | None:
    """Create a guest's missing volumes here, and check that this host can be its standby. Return why it cannot, in
    which case nothing has changed, or None. Takes a second or more. `sparse` has the allocated bytes of each disk that
    is thin on the owner, and `host` is this host's name. `memory`: as for ReadinessCheck. Raises CheckpointdError.
    """
    with suppress(_RefusedError), volumes.provided(hypervisor, records, info, sparse, host):
        if problem := readiness.problem(info, memory=memory):
            raise _RefusedError
        hypervisor.volumes(info)  # that check omits them during a session, and `configure` may have changed the disks
    return problem


def pair_state(record: Ownership) -> PairState:
    """Return what `protect` needs from a guest's ownership `record` before it adds the guest to the cluster: the term,
    the lineage, whether it is in a cluster already, and why this host may not be its only owner.
    """
    managed = record.arbiter is ArbiterKind.CLUSTER
    return PairState(term=record.term, managed=managed, obstacle=_obstacle(record), lineage=record.lineage)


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
