"""Entry point of the secondary daemon."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial

from checkpointd import native
from checkpointd.daemon import logs, malloc, systemd
from checkpointd.daemon.agent_wake import wake_agent
from checkpointd.daemon.config import SecondaryOptions
from checkpointd.daemon.history import DRILL_ROLE, HistoryWriter, StateChange
from checkpointd.daemon.lifecycle import serve, stop_on_signal
from checkpointd.devices.block.tracking.change_log import close_after_host_crash
from checkpointd.ha import requests
from checkpointd.ha.store import DaemonLock
from checkpointd.hypervisor.base import UnsafeOptions
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.secondary import reload
from checkpointd.util.clock import Clock
from checkpointd.util.proc import uptime_ns
from checkpointd.util.threads import JobThread
from checkpointd.wire.keys import KeyStore
from checkpointd.wire.sockets import SERVER_BULK_THREADS, new_context, raise_file_limit

STOP_MESSAGE = "the secondary exits once no guest depends on it"
# Added to the nice value, which triples the CPU share of each thread. The scheduler divides a busy host among threads,
# and one of the secondary serves as many guests as all primaries together.
NICE_INCREMENT = -5


def run_secondary(options: SecondaryOptions, load: Callable[[], SecondaryOptions]) -> int:
    """Serve any number of guests until SIGTERM or SIGINT. Return the exit code. `load` reads the options again."""
    from checkpointd.daemon.metrics import SecondaryMetrics
    from checkpointd.ha.failover_log import FailoverLog
    from checkpointd.secondary.machine import SecondaryState
    from checkpointd.secondary.orphans import schedule_removal
    from checkpointd.secondary.service import SecondaryService

    with suppress(PermissionError):  # without CAP_SYS_NICE
        os.nice(NICE_INCREMENT)  # before any thread starts, because each has its own value
    with ExitStack() as stack:
        writer = stack.enter_context(logs.started(options.log_level))
        native.self_test()
        malloc.retain_freed_memory()
        raise_file_limit()
        allow = UnsafeOptions.of_host(options)
        hypervisor = choose_hypervisor(options.hypervisor, options.run_dir, options.namespace, allow)
        # Start regardless after an interrupted failover: the guest may be down until this secondary starts it.
        failover_log = FailoverLog(hypervisor.records(options.state_dir))
        if not failover_log.unfinished():
            hypervisor.require_secondary_host()
        stack.enter_context(DaemonLock(options.state_dir))
        JobThread("change-logs").start(partial(close_after_host_crash, hypervisor.records(options.state_dir).host_dir))
        orphans = hypervisor.adopt_orphans(failover_log)
        if not failover_log.unfinished():  # which must not wait for this; the next drill also removes them
            hypervisor.drills.remove_orphans()
        context = new_context(SERVER_BULK_THREADS)
        stack.callback(context.term)
        metrics = SecondaryMetrics(list(SecondaryState))
        metrics.follow_logs(lambda: writer.lost)
        keys = KeyStore(options.state_dir / "keys")
        clock = Clock(uptime_ns)  # includes a suspend of this host, during which the replicas age
        service = SecondaryService(options, hypervisor, keys=keys, context=context, metrics=metrics, clock=clock)
        stack.callback(service.close)  # before context.term(), which waits for every socket
        service.may_leave_memory = partial(schedule_removal, options)
        for uuid, acquire in orphans.items():
            service.retentions.add(uuid, acquire)
        serve(
            stack,
            options,
            str(options.control_port),
            (options.metrics.host, options.metrics.port or 0),
            role="secondary",
            domid=None,
            metrics=metrics.text,
            ready=service.not_ready,
            commands={
                requests.Metrics: metrics.text,
                requests.Status: service.status,
                requests.AgentPoll: service.agent_poll,
                requests.RetainMemory: service.retentions.retain_domain,
                requests.ReloadSecondary: partial(reload.reload, load, service.syncs, allow.lists),
                **service.commands.handlers(),
            },
        )
        on_hangup = partial(reload.on_hangup, load, service.syncs, allow.lists)
        stack.enter_context(stop_on_signal(STOP_MESSAGE, on_hangup)).serving(service.stop)
        history = stack.enter_context(HistoryWriter(options.state_dir))

        def on_ready() -> None:
            systemd.notify(systemd.READY)
            wake_agent(options.run_dir)

        def on_state(change: StateChange) -> None:
            history.add(change)
            if change.role != DRILL_ROLE:
                systemd.notify(systemd.status(f"{change.uuid} {change.state}"))

        service.on_ready, service.on_state = on_ready, on_state
        try:
            service.run()
        finally:
            systemd.notify(systemd.STOPPING)
        return 0
