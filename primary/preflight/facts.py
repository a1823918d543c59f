"""The inputs of the preflight checks: plain values, so that the checks can be tested without a host."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from checkpointd.hypervisor.base import Capacity, DomainInfo
from checkpointd.hypervisor.xen.devices.attached import Device
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import CheckReply

if TYPE_CHECKING:
    from checkpointd.devices.net.checks import InterfaceProblems
    from checkpointd.hypervisor.xen.toolstack.eligibility import BuildInfo


@dataclass(frozen=True, slots=True)
class EngineFacts:
    """The engine that is attached to a domain, or a dead one that has left its state file."""

    pid: int | None  # None: unknown
    alive: bool
    # From the status of a running primary: its --secondary (None: no primary in this run directory has the guest), and
    # why the guest is not protected.
    secondary: str | None = None
    problem: Problem | None = None

    @property
    def protects(self) -> bool:
        """Whether the engine reports that the guest is protected."""
        return self.alive and self.secondary is not None and not self.problem


@dataclass(frozen=True, slots=True)
class DomainFacts:
    """The guest on its own host: state, engine and devices."""

    info: DomainInfo
    build: BuildInfo | None  # None: an embedded guest, which is always eligible
    state: str  # "running", "paused", "suspended", "ended", "crashed"
    engine: EngineFacts | None = None
    advertises_suspend: bool = True  # the guest's kernel has set control/feature-suspend
    dirty_log_problem: Problem | None = None  # why the dirty log cannot be enabled
    devices: tuple[Device, ...] = ()
    pod_pages: int = 0  # populate-on-demand pages that are not backed by memory yet
    # The vifs whose output cannot be buffered, by their name in dom0.
    obstacles: InterfaceProblems = field(default_factory=dict)
    boot_file: str = ""  # the file that makes this host start the guest at boot; "": none
    missing_modules: tuple[str, ...] = ()  # kernel modules that dom0 needs to replicate the guest's disks
    # By a vif's name in dom0: the smallest burst of its ingress policers, as a time (ns) at the policer's rate.
    policers: dict[str, int] = field(default_factory=dict, kw_only=True)
    drivers: tuple[str, ...] = ()  # the PV driver versions that a Windows guest reports


@dataclass(frozen=True, slots=True)
class PeerFacts:
    """The secondary's reply, and what was measured while querying it."""

    reply: CheckReply
    clock_ahead_ns: int  # how far its wall clock is ahead of ours
    bulk_problem: Problem | None = None
    shared_link: Problem | None = None  # this host's guests share the replication link


@dataclass(frozen=True, slots=True)
class PrimaryConfig:
    """The options of `checkpointd primary` that the checks depend on. Sizes are in bytes."""

    checkpoint_buffer: int
    mapping_budget: int | None  # None: the default
    delta_cache: int  # 0: compression is off
    unsafe_disk: bool
    unsafe_output: bool
    unsafe_untested_xen: bool
    secondary: str  # its address; "": the cluster has not chosen one
    has_peer_fence: bool = False
    peer_fence_problem: Problem | None = None  # why fencing the secondary's host would fail
    interval: int = 0  # ns; the longest time between two epochs; 0: unknown
    colo: bool = False  # --mode colo


@dataclass(frozen=True, slots=True)
class Facts:
    """All inputs of one preflight. An unavailable fact is replaced by its error, which `primary` would also raise."""

    config: PrimaryConfig
    # "xen" or "embedded". The checks are pure, and many apply only to Xen: its version, CPU policies, vNUMA.
    hypervisor: str
    release: str  # of checkpointd
    tested: tuple[str, ...]  # the Xen versions that this release was tested with in the lab
    self_test_error: CheckpointdError | None = field(default=None, kw_only=True)  # of any other version
    may_call_xen: bool = True  # this process may make hypercalls
    libraries: tuple[str, ...] = ()  # file names of Xen's libraries in this process
    native_error: CheckpointdError | None = None
    hypervisor_error: CheckpointdError | None = None
    domain: DomainFacts | CheckpointdError | None = None  # None: the hypervisor is unavailable
    capacity: Capacity | CheckpointdError | None = None  # of this host
    keys_error: CheckpointdError | None = None
    peer: PeerFacts | CheckpointdError | None = None  # None: the secondary was not queried
    needs_fence: bool = True  # the guest's arbiter needs a fence for a failover
    no_secondary: Problem | None = None  # why there is no reply, if that is no error
