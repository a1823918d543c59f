"""Repeats a call on another thread during a measurement."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


@contextmanager
def repeating(do: Callable[[], object], every: float) -> Iterator[None]:
    """Call `do` every `every` s on a thread of its own until the block ends. Raises the error that ended it early."""
    over = threading.Event()

    def repeat() -> None:
        while not over.wait(every):
            do()

    with ThreadPoolExecutor(1, "meanwhile") as thread:
        repeated = thread.submit(repeat)
        try:
            yield
        finally:
            over.set()
        repeated.result()
