"""Draws a progress bar from a dedicated thread, so that a blocked terminal cannot delay replication."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Self

DRAW_EVERY = 0.2  # s
WIDTH = 30  # characters of bar
CLOSE_TIMEOUT = 0.5  # s; how long a blocked terminal may delay the exit


@contextmanager
def progress_bar(what: str) -> Iterator[Callable[[int, int], None]]:
    """Show a progress bar during a `with` block if stderr is a terminal. Yields the function update(done, total)."""
    if not sys.stderr.isatty():
        yield lambda done, total: None
        return
    with Progress(what) as progress:
        yield progress.update


class Progress:
    """Shows ``initial sync [#######       ]  23%`` until update() reports completion, or the context exits."""

    def __init__(self, what: str, descriptor: int = 2) -> None:
        self._what = what
        self._descriptor = descriptor
        self._share = 0.0
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._draw, name="progress", daemon=True)

    def update(self, done: int, total: int) -> None:
        """Set the progress bar to `done` out of `total`, and end it at `total`. Thread-safe and non-blocking."""
        self._share = min(1.0, done / total) if total else 1.0
        if done >= total:
            self._ended.set()

    def _draw(self) -> None:
        """Redraw the progress bar periodically, until it ends or the terminal is closed."""
        with suppress(OSError):
            while not self._ended.wait(DRAW_EVERY):
                self._show()
            if self._share:  # otherwise no bar was ever drawn
                self._show()
                os.write(self._descriptor, b"\n")

    def _show(self) -> None:
        if self._share:
            bar = ("#" * int(self._share * WIDTH)).ljust(WIDTH)
            os.write(self._descriptor, f"\r{self._what} [{bar}] {self._share:4.0%}".encode())

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._ended.set()
        self._thread.join(CLOSE_TIMEOUT)
