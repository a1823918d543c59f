"""Complete parts, as the assembler returns them, but charged to no budget."""

from __future__ import annotations

from typing import Any

from checkpointd.secondary.receive.budget import Budget, Reservation
from checkpointd.secondary.receive.content import Part, Section


def part(epoch: int, number: int = 0, content: dict[Section[Any], Any] | None = None, *, final: bool = True) -> Part:
    return Part(epoch, number, final, Reservation(Budget(0)), content or {})
