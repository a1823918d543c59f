"""Plants bugs in the code of the guest INFO of a secondary in this process."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from checkpointd.secondary.guest import quarantine
from checkpointd.secondary.guest.driver import GuestDriver
from tests.support.rigs.secondary import INFO

if TYPE_CHECKING:
    import pytest


def bug(*_: object, **__: object) -> Any:
    raise KeyError("planted")


def recover_quickly(monkeypatch: pytest.MonkeyPatch, delay_ns: int = 1) -> None:
    """Make the secondary handle internal errors as in production, but with this delay."""
    monkeypatch.delenv("CHECKPOINTD_STRICT", raising=False)
    monkeypatch.setattr(quarantine, "FIRST_DELAY_NS", delay_ns)
    monkeypatch.setattr(quarantine, "LAST_DELAY_NS", delay_ns)


def fail_at_instruction(monkeypatch: pytest.MonkeyPatch, kind: type, *, executed: bool) -> None:
    """Raise once, at the next instruction of this type: after it was `executed`, or before."""
    execute, armed = GuestDriver._execute, [True]

    def failing(driver: GuestDriver, step: Any) -> None:
        fails = driver.uuid == INFO.uuid and isinstance(step, kind) and armed and armed.pop()
        if executed or not fails:
            execute(driver, step)
        if fails:
            bug()

    monkeypatch.setattr(GuestDriver, "_execute", failing)
