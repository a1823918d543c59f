"""The typed form of every problem that is reported to an operator without being raised."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Problem:
    """A reason or a fault. Code compares `code` and never the texts. "No problem" is None."""

    code: str  # stable, in kebab case, such as "peer-unreachable"
    message: str  # complete sentences: what happened, and its consequence
    hint: str = ""  # complete sentences: what to do, with the command; "": no action is needed

    def __str__(self) -> str:
        return f"{self.message} {self.hint}".rstrip()
