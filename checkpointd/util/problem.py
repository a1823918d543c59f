"""The typed form of every problem that is reported to an operator without being raised."""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from checkpointd.util.problem_codes import ProblemCode as ProblemCode
else:
    ProblemCode = str  # the codec accepts any code, because a peer or a state file of another release has others

_PLACEHOLDER = re.compile(r"(`checkpointd [a-z ]+ )GUEST\b")


@dataclass(frozen=True, slots=True)
class Problem:
    """A fault or a reason that is reported to the operator: a code, a message and a hint.

    Programs compare `code`, and never the texts. The absence of a problem is None.
    """

    code: ProblemCode  # such as "split-brain"; only those in docs/reference/compatibility.md are stable
    message: str  # complete sentences: what happened, and its consequence
    hint: str = ""  # complete sentences: what to do, with the command; "": no action is needed

    def __str__(self) -> str:
        return f"{self.message} {self.hint}".rstrip()

    def for_guest(self, name: str) -> Problem:
        """Return this problem with `name`, quoted for a shell, in place of GUEST in each `checkpointd` command."""

        def filled(text: str) -> str:
            return _PLACEHOLDER.sub(lambda match: match[1] + shlex.quote(name), text)

        return Problem(self.code, filled(self.message), filled(self.hint))


def sentence(text: object) -> str:
    """Return an error text or a Problem with exactly one final full stop."""
    return f"{str(text).rstrip('. ')}."
