"""Lets a command that fails report what still continues in the background, such as a switchover that it has begun.

A command has no later effect that it does not report. Each is a note of the exception (PEP 678), so that an interrupt
carries it too.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def continuing(effect: str, *, unless: tuple[type[BaseException], ...] = ()) -> Iterator[None]:
    """Add the sentence `effect`, which describes what continues, as a note to any exception from the `with` block.

    `unless`: the types of exceptions after which nothing continues.
    """
    try:
        yield
    except BaseException as error:
        if not isinstance(error, unless):
            error.add_note(effect)
        raise


def later_effects(error: BaseException | None) -> list[str]:
    """Return the notes that continuing() has added to an exception and to its causes, innermost first."""
    return [*later_effects(error.__cause__), *getattr(error, "__notes__", ())] if error else []
