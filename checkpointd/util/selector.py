"""Resolves the guest that an operator specifies by name, domain ID or UUID. Every command uses these rules."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, Protocol, TypeVar

from checkpointd.util.errors import UsageError

_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class Identified(Protocol):
    """Any object that names a guest, such as a domain, a record or a status. It may also have a `domid`."""

    @property
    def name(self) -> str: ...
    @property
    def uuid(self) -> str: ...


T = TypeVar("T", bound=Identified)


def as_domid(guest: str) -> int | None:
    """Return `guest` as a domain ID if it is a number. As in xl, a number is never taken for a domain's name."""
    return int(guest) if re.fullmatch(r"[0-9]{1,5}", guest) else None


def as_uuid(guest: str) -> str | None:
    """Return `guest` in lower case if it is a UUID."""
    return guest.lower() if _UUID.fullmatch(guest.lower()) else None


def matches(guest: str, candidate: Identified) -> bool:
    """Return whether `guest` is the name, the UUID or the domain ID of `candidate`."""
    domid = getattr(candidate, "domid", None)
    return (
        guest == candidate.name or guest.lower() == candidate.uuid or (domid is not None and as_domid(guest) == domid)
    )


def select(guest: str, candidates: Iterable[T]) -> T | None:
    """Return the candidate that `guest` matches, or None. Raises UsageError if it matches several."""
    found = [candidate for candidate in candidates if matches(guest, candidate)]
    if len(found) > 1:
        choices = ", ".join(
            each.uuid + ("" if (domid := getattr(each, "domid", None)) is None else f" (domain {domid})")
            for each in found
        )
        raise UsageError(
            f"{guest} is ambiguous: it matches {len(found)} guests. Nothing was changed. Specify one of: {choices}."
        )
    return found[0] if found else None
