"""Checks that a local guest can join the cluster, and that this host can be the standby of a guest.

These are the checks of `checkpointd check` that one host can run alone.
"""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Mapping
from dataclasses import replace

from checkpointd.cluster.local import volumes
from checkpointd.daemon import options
from checkpointd.daemon.config import PrimaryOptions, SecondaryOptions
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo, Hypervisor
from checkpointd.hypervisor.capacity import available_memory, measure
from checkpointd.primary.preflight.gather import gather_local
from checkpointd.primary.preflight.local_checks import run_checks
from checkpointd.primary.preflight.peer_checks import PAGING_SHARE, PER_DOMAIN
from checkpointd.primary.preflight.result import PER_PFN, Verdict, mib
from checkpointd.secondary.admission import Admission
from checkpointd.secondary.preflight import check_disks
from checkpointd.util.domain_info import HostIdentity
from checkpointd.util.errors import CheckpointdError, UnsupportedGuestError, problem_of
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import CheckRequest


class _RefusedError(Exception):
    """Carries a refusal out of volumes.provided(), which then undoes its work."""


def require_protectable(info: DomainInfo, environment: Mapping[str, str]) -> None:
    """Raise UnsupportedGuestError with every reason for which a primary with this environment could not protect a local
    guest. Raises UsageError if its configuration is invalid.
    """
    flags = argparse.Namespace(uuid=info.uuid, unsafe_disk="no", unsafe_output="no")  # a cluster allows neither
    facts, _ = gather_local(options.load(PrimaryOptions, flags, environment))
    refusals = [each for each in run_checks(facts) if each.verdict is Verdict.REFUSED]
    if refusals:
        reasons = "".join(f"\n  {each.name}: {each.message} {each.hint}".rstrip() for each in refusals)
        raise UnsupportedGuestError(
            f"{shlex.quote(info.name)} cannot be protected, so nothing was changed. The --unsafe-disk and "
            f"--unsafe-output options do not apply in a cluster.{reasons}"
        )


def check_memory(info: DomainInfo, hypervisor: Hypervisor, secondary: SecondaryOptions) -> Problem | None:
    """Check that the guest's replica and its domain fit into this host's free memory. Raises HypervisorError."""
    ram = info.ram_pages * PAGE_SIZE
    needed, free = PER_PFN * info.nr_pfns, available_memory()
    if secondary.replica_dir is None:
        needed, free = needed + ram + ram // PAGING_SHARE + PER_DOMAIN, hypervisor.free_memory()
    elif needed <= free:
        needed, free = ram + ram // PAGING_SHARE + PER_DOMAIN, measure(hypervisor.name).guest_memory_free
    if needed <= free:
        return None
    return Problem(
        "insufficient-memory",
        f"The replica of {info.name} needs {mib(needed)} of memory, and {free >> 20} MiB are free.",
        "Free memory on that host. With Xen, both dom0 and the hypervisor need that much.",
    )


def prepare(
    info: DomainInfo, hypervisor: Hypervisor, secondary: SecondaryOptions, *, overwrite: bool
) -> Problem | None:
    """Check that this host could start a guest from a replica, and provide its volumes. After a refusal, nothing has
    changed. Takes about a second, and longer if it creates volumes.
    """
    records, config = hypervisor.records(secondary.state_dir), info.restore_config
    try:
        # The guest's last known domain may have been on this host.
        elsewhere = replace(info, host=HostIdentity("", 0, 0))
        Admission(hypervisor, in_memory=secondary.replica_dir is None).require(elsewhere, 0)
        if problem := records.load(info.uuid).conflict:
            return problem
        if hypervisor.name == "xen":
            from checkpointd.cluster.local import compatibility  # only on a Xen host

            if problem := compatibility.check(info):
                return problem
        with volumes.provided(hypervisor, records, info, overwrite=overwrite):
            request = CheckRequest(info.uuid, info.name, "", config, volumes=str(info.config.get("volumes", "")))
            if problem := check_disks(request, secondary, hypervisor) or hypervisor.check_can_restore(config):
                raise _RefusedError
    except _RefusedError:
        return problem
    except CheckpointdError as error:
        return problem_of(error)
    return None
