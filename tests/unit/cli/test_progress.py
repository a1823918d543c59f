"""A progress bar, and a terminal that goes away below it."""

from __future__ import annotations

import os
import threading

import pytest

from checkpointd.cli.progress import Progress


def test_a_terminal_that_has_gone_troubles_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    """The daemon goes on without its terminal. An error in the progress thread would only print a traceback in vain."""
    raised: list[object] = []
    monkeypatch.setattr(threading, "excepthook", raised.append)
    ours, theirs = os.openpty()
    os.close(ours)  # from now on a write to the other end fails with EIO
    with Progress("first copy", theirs) as progress:
        progress.update(1, 1)
    os.close(theirs)
    assert not progress._thread.is_alive()
    assert raised == []
