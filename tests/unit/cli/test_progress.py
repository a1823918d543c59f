"""The progress bar on a terminal that has been closed."""

from __future__ import annotations

import os
import threading

import pytest

from checkpointd.cli.progress import Progress


def test_closed_terminal_raises_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """The daemon continues without its terminal, so the progress thread must not print a traceback."""
    raised: list[object] = []
    monkeypatch.setattr(threading, "excepthook", raised.append)
    ours, theirs = os.openpty()
    os.close(ours)  # from now on a write to the other end fails with EIO
    with Progress("first copy", theirs) as progress:
        progress.update(1, 1)
    os.close(theirs)
    assert not progress._thread.is_alive()
    assert raised == []
