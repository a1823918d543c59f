"""Defines the facts that a preflight judges: plain values, so that the judgement can be tested without a host."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from checkpointd.util.domain import CpuPolicy

if TYPE_CHECKING:
    from checkpointd.hypervisor.base import DomainInfo
    from checkpointd.hypervisor.capacity import Capacity
    from checkpointd.hypervisor.xen.devices import Device
    from checkpointd.hypervisor.xen.eligibility import BuildInfo
    from checkpointd.net.checks import InterfaceProblems
    from checkpointd.util.errors import CheckpointdError
    from checkpointd.wire.messages import CheckReply


@dataclass(frozen=True, slots=True)
class Engine:
    """The engine that is attached to a domain, or a dead one that has left its state file behind."""

    pid: int | None  # None: its host does not say
    alive: bool
    # From the status of a running `checkpointd primary`: its --secondary (None: no primary of this run directory
    # reports the guest), and why the guest is not protected ("": it is).
    secondary: str | None = None
    problem: str = ""

    @property
    def protects(self) -> bool:
        """Whether the engine reports that the guest is protected."""
        return self.alive and self.secondary is not None and not self.problem


@dataclass(frozen=True, slots=True)
class DomainFacts:
    """Describes the guest, and what was seen of it on its own host: its state, its engine, its devices."""

    info: DomainInfo
    build: BuildInfo | None  # None: an embedded guest, which has nothing that could make it unfit
    state: str  # "running", "paused", "suspended", "ended", "crashed"
    engine: Engine | None = None
    says_it_suspends: bool = True  # the guest's kernel has said that it can suspend
    log_trouble: str | None = ""  # why the dirty log cannot begin; None: not tried
    devices: tuple[Device, ...] = ()
    pod_pages: int = 0  # pages promised to the guest that have no memory yet (populate on demand)
    vcpus: int = 1
    cpu: CpuPolicy = field(default_factory=CpuPolicy)  # what the guest sees of its CPU
    # Why the output of a vif in dom0 cannot be held, by the vif's name there. One that is missing here can be held.
    obstacles: InterfaceProblems = field(default_factory=dict)
    boot_file: str = ""  # the file by which this host starts the guest when it boots; "": there is none
    missing_modules: tuple[str, ...] = ()  # that dom0's kernel would need to replicate the guest's disks
    # By a vif's name in dom0: the smallest burst of its ingress policers, as a time (ns) at the policer's rate.
    policers: dict[str, int] = field(default_factory=dict, kw_only=True)
    drivers: tuple[str, ...] = ()  # what a Windows guest says of its PV drivers


@dataclass(frozen=True, slots=True)
class Peer:
    """Describes the secondary: its answer, and what was seen while it answered."""

    checked: CheckReply
    clock_ahead_ns: int  # how far its wall clock is ahead of ours
    bulk_trouble: str = ""  # why the bulk port does not answer; "": it does
    shared_link: str = ""  # how guests of this host share its link to the secondary; "": they do not


@dataclass(frozen=True, slots=True)
class Wanted:
    """The options of `checkpointd primary` that are judged. Sizes are in bytes."""

    arena: int
    arenas: int
    mapping_budget: int | None  # None: not set by the user
    delta_cache: int  # 0: there is none
    unsafe_disk: bool
    unsafe_output: bool
    unsafe_untested_xen: bool
    secondary: str  # its address, for messages
    # Why --peer-fence-command cannot be run; "": it can, as far as is known; None: there is none.
    standby_fence: str | None = None
    interval: int = 0  # ns; the longest time between two epochs; 0: not known


@dataclass(frozen=True, slots=True)
class Facts:
    """All facts of one preflight. In place of a fact that could not be seen stands the error that says why; `primary`
    would meet the same error.
    """

    wanted: Wanted
    # "xen" or "embedded". The judgement compares with these names, because many of its items exist for one kind only:
    # Xen's release, CPU policies, vNUMA. A question to the hypervisor would only hide that, and a judgement asks
    # nobody.
    hypervisor: str
    release: str  # of checkpointd
    tested: tuple[str, ...]  # releases of Xen that tests have run on
    may_call_xen: bool = True  # this process may make hypercalls
    libraries: tuple[str, ...] = ()  # file names of Xen's libraries in this process
    native_trouble: CheckpointdError | None = None
    hypervisor_trouble: CheckpointdError | None = None
    domain: DomainFacts | CheckpointdError | None = None  # None: there is no hypervisor to ask
    here: Capacity | CheckpointdError | None = None
    keys_trouble: CheckpointdError | None = None
    peer: Peer | CheckpointdError | None = None  # None: the secondary was not asked
    not_asked: str = ""  # why the secondary was not asked
