"""What continues after a command has failed. The command reports that with its error, and has no other later effect.

Each effect is a note of the exception (PEP 678), so an interrupt carries it too.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def continuing(effect: str, *, unless: tuple[type[BaseException], ...] = ()) -> Iterator[None]:
    """Add the sentence `effect` to an exception from the block. `unless`: those after which nothing continues."""
    try:
        yield
    except BaseException as error:
        if not isinstance(error, unless):
            error.add_note(effect)
        raise


def later_effects(error: BaseException | None) -> list[str]:
    """Return the sentences of an exception and of its causes, innermost first."""
    return [*later_effects(error.__cause__), *getattr(error, "__notes__", ())] if error else []
