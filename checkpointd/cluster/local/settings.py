"""Compares the settings with which a daemon runs with those that the cluster requires. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from checkpointd.daemon import options
from checkpointd.daemon.units import BadValueError


@dataclass(frozen=True, slots=True)
class Drift:
    """The difference between a daemon's settings and the desired ones."""

    names: tuple[str, ...]  # of the options that have another value
    # A new process would get other options. Otherwise a flag in its unit overrides them, and restarts would never end.
    needs_restart: bool


def drift(
    role: type[options.Options], desired: Mapping[str, str], actual: Mapping[str, str], given: Mapping[str, str] | None
) -> Drift:
    """Compare the options with which a daemon runs (`actual`) with those that the agent would pass now (`desired`).

    `given` has the options with which an agent has started the daemon, and so reveals one that was removed since. It is
    None if no agent has started the daemon. All three are by the options' names.
    """
    names = tuple(name for name, text in sorted(desired.items()) if actual.get(name) != _canonical(role, name, text))
    return Drift(names, bool(names) if given is None else given != desired)


def _canonical(role: type[options.Options], name: str, text: str) -> str:
    try:
        kind = options.rows(role)[name.replace("-", "_")].kind
        return kind.show(kind.parse(text))
    except (KeyError, BadValueError):  # an option of a later release
        return text
