"""Translates the primary's control messages into events, and instructions into control messages. Pure."""

from __future__ import annotations

from typing import assert_never

from checkpointd.secondary.machine import events as ev
from checkpointd.wire import messages
from checkpointd.wire.frames import Header


def contact_event(message: messages.Message, session: int, now_ns: int) -> ev.MessageReceived | ev.EngineLostReceived:
    """Return the first event for a control message of `session`: EngineLostReceived for a supervisor's ENGINE_LOST, and
    MessageReceived for any other message, which proves that the engine is alive.
    """
    if not isinstance(message, messages.EngineLost):
        return ev.MessageReceived(session)
    running = message.guest is messages.GuestCondition.RUNNING
    detail = f"the guest is {message.guest}; {message.detail}"
    return ev.EngineLostReceived(session, running, detail, now_ns, message.output_open)


def handover_event(message: messages.Handover, header: Header, *, in_session: bool) -> ev.HandoverReceived:
    """Return the event for a HANDOVER of any session. `in_session`: the current session's engine has sent it."""
    return ev.HandoverReceived(header.term, message.epoch, in_session, message.fault, header.session, message.position)


def to_event(message: messages.Message, session: int) -> ev.SecondaryEvent | None:
    """Return the event for a HEARTBEAT, QUERY, INVALIDATE or END of `session`, and None for any other message."""
    match message:
        case messages.Heartbeat():
            return ev.HeartbeatReceived(session, message.count, message.sent_ns)
        case messages.Query():
            return ev.QueryReceived(session)
        case messages.Invalidate(reason):
            return ev.InvalidateReceived(session, reason)
        case messages.End(reason, disks):
            return ev.EndReceived(session, reason, disks)
    return None


def to_message(reply: ev.PlainReply, session: int) -> messages.FromSecondary:
    """Return the message that an instruction sends in `session`."""
    match reply:
        case ev.SendNoReplica():
            return messages.NoReplica(session)
        case ev.SendResyncRequest(reason):
            return messages.ResyncRequest(reason)
        case ev.SendInvalidated():
            return messages.Invalidated(session)
        case ev.SendEngineLostAck():
            return messages.EngineLostAck(session)
        case ev.SendShutdownRequest():
            return messages.ShutdownRequest(reply.session)
        case ev.SendSwitchoverReply(problem):
            return messages.SwitchoverReply(problem)
        case ev.SendMemoryReport(report):
            return report
        case _:
            assert_never(reply)
