"""Checks that the input logs of a kv guest explain all replies that its clients have received."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path

from checkpointd.hypervisor.embedded.lib import lib
from deploy.demos import inputlog
from tests.support.rigs.kv_clients import Reply

# Placeholder in a history for a disk completion, which triggers the reply to an earlier `save`.
ON_DISK = b"on disk"


def surviving_history(runs: Iterable[tuple[int, Mapping[int, bytes]]]) -> dict[int, bytes]:
    """Return the input of each step in the history that survived all failovers. `runs` has an entry for each host that
    ran the guest, oldest first: the step at which the guest started there, and its inputs by step.
    """
    history: dict[int, bytes] = {}
    for base_step, inputs in runs:
        history = {step: data for step, data in history.items() if step <= base_step}
        history |= inputs
    return history


def read_input_logs(paths: Iterable[Path]) -> list[tuple[int, dict[int, bytes]]]:
    """Read the input logs of a guest's hosts in the format of surviving_history()."""
    logs = [inputlog.read(path) for path in paths]
    return [
        (log.base_step, {e.step: ON_DISK if e.kind == lib.STEP_DISK_DONE else e.data for e in log.entries()})
        for log in logs
    ]


def unexplained_replies(seen: Iterable[Reply], history: Mapping[int, bytes]) -> list[str]:
    """Return the replies that this history does not contain.

    This checks both output commit and the absence of a split brain. A reply from a lost epoch, or from a second running
    copy, names a step that consumed a different input in the surviving history.
    """
    saves: dict[bytes, int] = {}  # by save request: the step that first consumed it
    for step, data in sorted(history.items()):
        client, sequence, verb, *_ = [*data.split(b" "), b"", b"", b""]
        if verb == b"save":
            saves.setdefault(client + b" " + sequence, step)

    def is_explained(reply: Reply) -> bool:
        request, consumed = reply.request.encode(), history.get(reply.step, b"")
        if consumed == ON_DISK:
            return saves.get(request, reply.step) < reply.step
        if consumed.startswith(request + b" random "):
            return consumed.endswith(b" " + reply.text.split()[-1].encode())  # the number that was drawn
        return consumed.startswith(request + b" ")

    return [
        f"step {reply.step} answered {reply.request}, but it consumed "
        f"{history.get(reply.step, b'nothing').decode(errors='replace')[:60]!r}"
        for reply in seen
        if not is_explained(reply)
    ]
