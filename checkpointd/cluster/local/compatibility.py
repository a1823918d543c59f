"""Checks that a standby's Xen, CPU and QEMU can restore a guest. The owner adds what the guest needs to its
description, which reaches the standby in the guest's spec.
"""

from __future__ import annotations

from dataclasses import replace

from checkpointd.hypervisor.xen import inspection
from checkpointd.hypervisor.xen.core import versions
from checkpointd.hypervisor.xen.toolstack import requirements
from checkpointd.hypervisor.xen.toolstack.xl import XlConfig
from checkpointd.primary.preflight.peer_checks import check_cpu, check_device_model, parse_version
from checkpointd.primary.preflight.result import Verdict
from checkpointd.util.domain_info import CpuPolicy, DomainInfo
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import hex_words, parse_words


def with_requirements(info: DomainInfo) -> DomainInfo:
    """Return the description of a local Xen domain with its CPU policy and QEMU version. Raises HypervisorError."""
    cpu = inspection.inspect_domain(info.domid, engine_attached=True).cpu  # the dirty log is not probed
    config = {**info.config, "cpu_features": hex_words(cpu.features), "cpu_leaves": hex_words(cpu.leaves)}
    if XlConfig.of(str(info.config["xl"])).kind == "hvm":
        config["emulator"] = requirements.device_model_version()
    return replace(info, config=config)


def check(info: DomainInfo) -> Problem | None:
    """Return why this Xen host cannot restore the guest. What either host does not report passes, as it does in
    `checkpointd check`. Raises HypervisorError.
    """
    theirs, ours = str(info.config["xen"]), str(versions.running())
    if parse_version(ours) < parse_version(theirs):
        return Problem(
            "peer-xen-older",
            f"Xen {ours} cannot restore {info.name}, which runs on Xen {theirs}.",
            "Upgrade Xen on that host.",
        )
    results = []
    if features := info.config.get("cpu_features"):
        guest = CpuPolicy(parse_words(str(features)), parse_words(str(info.config["cpu_leaves"])))
        results.append(check_cpu(guest, inspection.inspect_host().cpu))
    if emulator := info.config.get("emulator"):
        results.append(check_device_model(str(emulator), requirements.device_model_version()))
    refusals = (Problem(each.code, each.message, each.hint) for each in results if each.verdict is Verdict.REFUSED)
    return next(refusals, None)
