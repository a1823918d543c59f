"""Startup and shutdown steps that the daemons share."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from checkpointd.daemon import signals
from checkpointd.daemon.control import ControlServer
from checkpointd.daemon.dispatch import Handlers
from checkpointd.daemon.http import HealthServer, ListenError
from checkpointd.daemon.options import in_effect
from checkpointd.daemon.registry import Registration
from checkpointd.util.hardening import can_swap

if TYPE_CHECKING:
    from checkpointd.daemon.config import DaemonOptions

log = logging.getLogger(__name__)


class StopRequest:
    """Passes a request to shut down to the current engine, and to any engine that starts later."""

    def __init__(self) -> None:
        self.requested = False
        self._serving: Callable[[], None] | None = None  # stop() of the current engine

    def request(self) -> None:
        self.requested = True
        if self._serving is not None:
            self._serving()

    def serving(self, stop: Callable[[], None]) -> None:
        self._serving = stop
        if self.requested:
            stop()


@contextmanager
def stop_on_signal(consequence: str, reload: Callable[[], None] | None = None) -> Iterator[StopRequest]:
    """Yield a StopRequest that SIGTERM or SIGINT triggers. The signal is logged with the text `consequence`. SIGHUP
    calls `reload`, or is ignored if that is None.
    """
    stop = StopRequest()
    with signals.shutdown_on_signal(stop.request, consequence, reload):
        yield stop


def serve(
    stack: ExitStack,
    options: DaemonOptions,
    ident: str,
    address: tuple[str, int],
    *,
    role: str,
    domid: int | None,
    metrics: Callable[[], str],
    ready: Callable[[], list[str]],
    commands: Handlers,
) -> None:
    """Start a daemon's control socket and HTTP server, and register the daemon in the run directory, until `stack`
    ends. `commands` handles the socket's requests, `metrics` supplies /metrics, and `ready` the failures of /readyz.

    Any local user can take the HTTP port. If `address` is unavailable, serve on a free port of the same host; if that
    fails too, run without HTTP. The agent reads the metrics through the control socket anyway.
    """
    if can_swap():
        log.info("Guests' data in child processes can reach swap. The systemd unit prevents that, with cgroup v2.")
    url = None
    for port in () if options.no_metrics else dict.fromkeys((address[1], 0)):
        try:
            server = HealthServer(address[0], port, metrics=metrics, live=list, ready=ready)
        except ListenError as error:
            log.error("%s Continuing %s.", error, "on a free port" if port else "without HTTP")
            continue
        url = stack.enter_context(server).url
        log.info("Serving metrics at %s", url)
        break
    socket = stack.enter_context(ControlServer(options.run_dir, f"{role}-{ident}", commands)).path
    state_dir = str(options.state_dir.absolute())
    stack.enter_context(
        Registration(
            options.run_dir,
            role,
            ident,
            domid=domid,
            http=url,
            control_socket=str(socket),
            state_dir=state_dir,
            settings=in_effect(options),
        )
    )
