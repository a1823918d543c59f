"""A fence never raises, because an exception would end the secondary during a failover."""

from __future__ import annotations

import os
import subprocess
from contextlib import closing
from typing import TYPE_CHECKING, Any

from checkpointd.hypervisor.embedded.fence import EmbeddedFence
from checkpointd.util import syscalls
from checkpointd.util.proc import identify

if TYPE_CHECKING:
    import pytest

LIMIT = 30.0  # s


def test_host_that_exits_just_before_kill_is_fenced(monkeypatch: pytest.MonkeyPatch) -> None:
    host = subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE)
    assert host.stdin is not None
    with host.stdin, closing(EmbeddedFence(identify(host.pid))) as fence:
        waits: list[float] = []
        gone = fence._gone

        def exits_after_wait(timeout: float) -> bool:
            waits.append(timeout)
            if len(waits) == 2:  # the wait after the destroy request has just timed out
                host.kill()
                host.wait()
                return False
            return gone(timeout)

        def accepts(op: str, timeout: float) -> dict[str, Any]:
            return {}

        monkeypatch.setattr(fence, "_gone", exits_after_wait)
        monkeypatch.setattr(fence, "_request", accepts)
        assert fence.fence(LIMIT).fenced


def test_kill_permission_error_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """The host accepts the destroy request, but does not exit."""

    def refuse(pidfd: int, number: int) -> None:
        raise PermissionError

    def accepts(op: str, timeout: float) -> dict[str, Any]:
        return {}

    with closing(EmbeddedFence(identify(os.getpid()))) as fence:
        monkeypatch.setattr(syscalls, "pidfd_send_signal", refuse)
        monkeypatch.setattr(fence, "_request", accepts)
        result = fence.fence(0.1)
    assert not result.fenced
    assert "another user" in result.detail
