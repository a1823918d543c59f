"""Gathers the facts that a preflight judges, in the order in which `checkpointd primary` would meet them.

Nothing here changes the guest, attaches to it or opens a session. A fact that cannot be seen is kept as the error that
says why, so that one run finds everything that is wrong.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final
from uuid import UUID

import checkpointd
from checkpointd import native
from checkpointd.daemon import control, registry
from checkpointd.daemon.config import PrimaryOptions
from checkpointd.ha import start_gate
from checkpointd.ha.fencing.command import check_executable
from checkpointd.hypervisor.base import EndReason, UnsafeOptions
from checkpointd.hypervisor.capacity import measure
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.hypervisor.lookup import locate_guest
from checkpointd.hypervisor.xen import inspection, versions
from checkpointd.hypervisor.xen.devices import devices_of
from checkpointd.net import shared_link
from checkpointd.preflight.client import TIMEOUT, ask
from checkpointd.preflight.facts import DomainFacts, Engine, Facts, Wanted
from checkpointd.primary import main
from checkpointd.util.domain import identity_of
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.proc import boot_id
from checkpointd.wire.messages import CheckRequest
from checkpointd.wire.sockets import new_context

if TYPE_CHECKING:
    from checkpointd.hypervisor.base import DomainInfo, Hypervisor
    from checkpointd.preflight.facts import Peer

NOBODY: Final = str(UUID(int=0))  # the UUID in CHECK if no guest was found

# Xen's libraries that the adapter calls (hypervisor/xen/csrc/libs.c), without those that they load themselves.
_LIBRARY: Final = re.compile(r"/(libxen(?:ctrl|guest|foreignmemory|evtchn|devicemodel|store)\.so[.\d]*)$", re.MULTILINE)


def gather(options: PrimaryOptions, timeout: float = TIMEOUT) -> Facts:
    """Gather all facts that can be seen now. `timeout`, in seconds, is that of ask()."""
    kind = options.hypervisor
    if kind == "auto":
        kind = "xen" if versions.is_dom0() else "embedded"
    facts = Facts(
        wanted=Wanted(
            arena=options.checkpoint_buffer,
            arenas=options.checkpoint_buffers,
            mapping_budget=options.mapping_budget,
            delta_cache=options.delta_cache if options.compression != "off" else 0,
            unsafe_disk=options.unsafe_disk,
            unsafe_output=options.unsafe_output,
            unsafe_untested_xen=options.unsafe_untested_xen,
            secondary=str(options.secondary),
            standby_fence=_trouble_of(options.peer_fence_command),
            interval=options.interval or options.max_interval,  # --interval auto has no fixed value: assume a long one
        ),
        hypervisor=kind,
        release=checkpointd.__version__,
        tested=tuple(f"{major}.{minor}" for major, minor in versions.TESTED),
    )
    if kind == "xen":
        facts = replace(facts, may_call_xen=os.access(inspection.PRIVCMD, os.R_OK | os.W_OK))
    try:
        native.self_test()
    except CheckpointdError as error:
        facts = replace(facts, native_trouble=error)
    generations: tuple[str, ...] = ()
    try:
        facts = replace(facts, here=measure(kind))
        # Accept any release of Xen here: local_checks.py says whether tests have run on it.
        allow = UnsafeOptions(disk=True, output=True, untested=True)
        hypervisor = choose_hypervisor(kind, options.run_dir, options.namespace, allow)
    except CheckpointdError as error:
        facts = replace(facts, hypervisor_trouble=error)
    else:
        libraries = xen_libraries() if kind == "xen" else ()
        facts = replace(facts, libraries=libraries, domain=_domain(hypervisor, options))
        if isinstance(facts.domain, DomainFacts):
            generations = _generations(hypervisor, options.state_dir, facts.domain.info)
    return _other_side(facts, options, timeout, generations)


def _trouble_of(standby_fence: tuple[str, ...] | None) -> str | None:
    """See Wanted.standby_fence."""
    return None if standby_fence is None else str(check_executable("--peer-fence-command", standby_fence) or "")


def xen_libraries(maps: Path = Path("/proc/self/maps")) -> tuple[str, ...]:
    """Return the names of the files from which this process has loaded Xen's libraries."""
    return tuple(sorted(set(_LIBRARY.findall(maps.read_text(encoding="utf-8", errors="replace")))))


# -------------------------------------------------------------------- the guest


def _domain(hypervisor: Hypervisor, options: PrimaryOptions) -> DomainFacts | CheckpointdError:
    try:
        domid, uuid = locate_guest(hypervisor, options)
        info = hypervisor.find(domid=domid, uuid=uuid)
        domain = _xen_domain(info, options.run_dir) if info.hypervisor == "xen" else _embedded_domain(info)
    except CheckpointdError as error:
        return error
    if domain.engine is None or not domain.engine.alive:
        return domain
    return replace(domain, engine=_with_status(domain.engine, info, options.run_dir))


def _with_status(engine: Engine, info: DomainInfo, run_dir: Path) -> Engine:
    """Add what the guest's primary reports. Returns `engine` unchanged if no primary answers."""
    with suppress(CheckpointdError):
        for entry in registry.running(run_dir):
            if (entry.role, entry.id, entry.domid) == ("primary", info.uuid, info.domid):
                status = control.send_command(entry, "status")
                return replace(engine, pid=entry.pid, secondary=status.get("secondary"), problem=status["not_ready"])
    return engine


def _generations(hypervisor: Hypervisor, state_dir: Path, info: DomainInfo) -> tuple[str, ...]:
    """Return the generations that a primary of this domain would send. Raises StateError."""
    volumes = start_gate.probe_running(hypervisor.volume_paths(info))
    return start_gate.adopted(hypervisor.records(state_dir).load(info.uuid), info, volumes).generations


def _embedded_domain(info: DomainInfo) -> DomainFacts:
    from checkpointd.hypervisor.embedded import toolstack

    view = toolstack.look(info)
    return DomainFacts(
        info, None, "paused" if view.paused else "running", Engine(None, alive=True) if view.engine else None
    )


def _xen_domain(info: DomainInfo, run_dir: Path) -> DomainFacts:
    from checkpointd.block.kernel_modules import missing_modules
    from checkpointd.hypervisor.xen import lib
    from checkpointd.hypervisor.xen.recovery import engine_state
    from checkpointd.hypervisor.xen.toolstack import autostart, xl
    from checkpointd.hypervisor.xen.vifs import obstacles_for, policers_for

    libs = lib.open_libs(untested=True)
    left = engine_state.load(run_dir, info.domid)
    engine = Engine(left.engine.pid, left.engine_running) if left else None
    attached = engine is not None and engine.alive
    described = lib.ffi.new("struct xen_dominfo *")
    status = lib.lib.xen_domain_state(libs, info.domid, described)
    lib.check(status, f"Xen does not describe domain {info.domid}")
    look = inspection.inspect_domain(info.domid, engine_attached=attached)
    config = xl.configuration(info.domid)
    store = lib.Xenstore(libs)
    try:
        devices = devices_of(store, info.domid)
        says = store.read(f"/local/domain/{info.domid}/control/feature-suspend")
        drivers = f"/local/domain/{info.domid}/drivers"
        named = tuple(store.read(f"{drivers}/{number}") or "" for number in store.list(drivers))
    finally:
        store.close()
    return DomainFacts(
        info,
        config,
        _state(described.flags, attached=attached),
        engine,
        says == "1",
        str(look.dirty_log_problem or ""),
        devices,
        look.pod_pages,
        int(described.max_vcpu_id) + 1,
        look.cpu,
        obstacles_for(info.domid, devices),
        str(autostart.starts_at_boot(info.uuid, info.name) or ""),
        missing_modules(),
        named,
        policers=policers_for(info.domid, devices),
    )


def _state(flags: int, *, attached: bool) -> str:
    """Return the state of a Xen guest, as DomainFacts names it. A guest that an engine has stopped for an epoch counts
    as running.
    """
    from checkpointd.hypervisor.xen.lib import end_reason, lib

    end = end_reason(flags)
    if end is not None:
        return "crashed" if end is EndReason.CRASH else "ended"
    if flags & lib.XEN_STATE_SHUTDOWN:
        return "running" if attached else "suspended"
    return "paused" if flags & lib.XEN_STATE_PAUSED else "running"


# -------------------------------------------------------------------- the other side


def _other_side(facts: Facts, options: PrimaryOptions, timeout: float, generations: tuple[str, ...]) -> Facts:
    try:
        keys, endpoint = main.client_keys(options)
    except CheckpointdError as error:
        return replace(facts, keys_trouble=error)
    info = facts.domain.info if isinstance(facts.domain, DomainFacts) else None
    check = CheckRequest(NOBODY, "", boot_id())
    if info:
        config = str(info.config.get("xl", ""))
        volumes = str(info.config.get("volumes", ""))
        check = replace(
            check,
            uuid=info.uuid,
            name=info.name,
            config=config,
            domain=identity_of(info),
            volumes=volumes,
            disks=dict(info.disks),
            generations=generations,
        )
    context = new_context()
    try:
        answered = ask(context, endpoint, keys, check, timeout)
        peer: Peer | CheckpointdError = replace(answered, shared_link=shared_link.describe(endpoint.host))
    except CheckpointdError as error:
        peer = error
    finally:
        context.term()
    default = PrimaryOptions.__dataclass_fields__["secondary"].default
    if isinstance(peer, CheckpointdError) and options.secondary == default:
        return replace(facts, not_asked=f"none was named, and none runs on this machine: {peer}")
    return replace(facts, peer=peer)
