"""The command's part of `protect --restart --probe`: it runs the probe while the guest's agent waits for its result."""

from __future__ import annotations

import secrets
import threading
from concurrent.futures import Future, wait
from contextlib import ExitStack, suppress
from typing import Final

from checkpointd.cluster.rpc import RpcClient
from checkpointd.daemon.waiting import Output
from checkpointd.ha import requests
from checkpointd.ha.schema import Host
from checkpointd.util.errors import ClusterError
from checkpointd.util.shell_probe import Probe

POLL: Final = 0.5  # s between two reports, and so at least between two attempts; a boot takes far longer


def convert(rpc: RpcClient, owner: Host, request: requests.Convert, command: str, output: Output) -> str:
    """Have the agent of `owner` execute `request`, and return its reply. Once the new domain runs, repeat the shell
    `command` until it exits with 0, and show the output of its last attempt. Without that success, the agent boots the
    old configuration, also if this process ends. Raises CheckpointdError.
    """
    token, reply = secrets.token_hex(), Future[str]()

    def call() -> None:
        try:
            reply.set_result(rpc.call(owner, requests.ConvertWithProbe(request, token)))
        except Exception as error:  # noqa: BLE001 - the thread's boundary, which forwards every error
            reply.set_exception(error)

    threading.Thread(target=call, name="convert", daemon=True).start()
    probe: Probe | None = None
    lines: list[str] = []
    with ExitStack() as attempt:
        while not wait([reply], POLL).done:
            status = probe.status if probe else None
            if probe and status:
                lines, probe = [*probe.output(), f"Its exit code is {status}."], None
                attempt.close()
            with suppress(ClusterError):  # the call above reports an agent that stays unreachable
                if rpc.call(owner, requests.ReportProbe(token, passed=status == 0)) and not probe:
                    output.progress("Running the probe.")
                    probe = attempt.enter_context(Probe(command, {}))
        if probe and (probe.status == 0 or not lines):
            lines = probe.output()
    for line in lines:
        output.line(f"probe: {line}")
    return reply.result()
