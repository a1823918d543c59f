"""A parallel map for blocking reads, so that their latencies overlap instead of adding up.

ThreadPoolExecutor does not fit: a process cannot exit while one of its threads waits for hung storage, and it fails if
no thread can be created. This module also imports little, because the hotplug script uses it.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, TypeVar

Item = TypeVar("Item")
Result = TypeVar("Result")

DEPTH_MAX: Final = 32  # calls at a time; the queue depth of a SATA disk


def parallel_map(call: Callable[[Item], Result], items: Iterable[Item], depth: int = DEPTH_MAX) -> list[Result]:
    """Return the result of `call` for each item, in the items' order. Up to `depth` calls run at a time, on the
    caller's thread and on temporary ones. Threads are added only while items wait, so fast calls need few.

    If a call raises an exception, no further call begins, and it is raised once the running calls have returned.
    """
    waiting = deque(enumerate(items))
    results: dict[int, Result] = {}
    errors: list[BaseException] = []

    def work() -> None:
        while not errors:
            try:
                index, item = waiting.popleft()
            except IndexError:
                return
            try:
                results[index] = call(item)
            except BaseException as error:  # noqa: BLE001 - raised again on the caller's thread
                errors.append(error)

    threads: list[threading.Thread] = []
    try:
        with suppress(RuntimeError):  # no further thread can be created
            while len(waiting) > 1 and len(threads) < depth - 1 and not errors:
                thread = threading.Thread(target=work, name="parallel-map", daemon=True)
                thread.start()
                threads.append(thread)
        work()
    finally:
        waiting.clear()  # after a KeyboardInterrupt
        for thread in threads:
            thread.join()
    if errors:
        raise errors[0]
    return [results[index] for index in range(len(results))]
