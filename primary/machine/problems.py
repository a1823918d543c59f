"""Tells a person why a guest is not protected, or its users get no answers, and what to do. (Pure.)"""

from __future__ import annotations

import shlex

from checkpointd.daemon.history import utc
from checkpointd.primary.machine.states import PrimaryState

# ns; users who wait longer for an answer take the guest for dead. With a long interval, three intervals count instead.
OUTPUT_BLOCKED_NS = 3_000_000_000


def trouble(
    state: PrimaryState,
    reason: str,
    *,
    since: float,
    waiting_ns: int,
    interval_ns: int,
    limited: bool,
    heard: bool,
    fences: bool,
    secondary: str,
    guest: str,
    now: float,
) -> str:
    """Return why the guest is not protected, or its users get no answers, and what to do. "" if all is well.

    `waiting_ns`: for how long output has been held. `limited`: --max-output-delay ends that. `heard`: the secondary is
    heard. `fences`: --peer-fence-command has its host switched off while it is silent. `since`: when the state began,
    and `now`, in seconds since 1970.
    """
    why = ""
    if state is not PrimaryState.PROTECTED:
        why = f"{state}: {reason}" if reason else str(state)
        if not heard and state is PrimaryState.SYNCING:  # a first copy waits for it a little longer
            why += "; but the secondary is silent"
    # The acknowledgement that began the state `protected` has released output, so only a delay since then is a problem.
    counted_ns = min(waiting_ns, (now - since) * 1e9) if state is PrimaryState.PROTECTED else waiting_ns
    waits = counted_ns >= max(OUTPUT_BLOCKED_NS, 3 * interval_ns)
    if waits:
        blocked = f"its users get no answers since {utc(now - waiting_ns / 1e9)}"
        why = f"{blocked}; {why or 'no epoch was acknowledged since'}"
    if waits and heard:
        return f"{why}. They do once the secondary has a whole epoch{', or after --max-output-delay' * limited}"
    if waits or (state is PrimaryState.HOLDING and not heard):
        off = f"make sure that its host is off, and run here: checkpointd standalone {shlex.quote(guest)} --force"
        if fences:
            return (
                f"{why}. They do once the secondary at {secondary} is started, or --peer-fence-command has switched "
                f"its host off. If it cannot, {off}"
            )
        return f"{why}. Start the secondary at {secondary}; or, if it will not come back, {off}"
    return why
