"""Translates the secondary's control messages into events, and instructions into control messages. Pure."""

from __future__ import annotations

from typing import assert_never

from checkpointd.ha.start_rules import RefusalCode
from checkpointd.primary.machine import events as e
from checkpointd.wire import messages


def to_event(message: messages.Message) -> e.PrimaryEvent | None:
    """Return the event for a message of the current session, if it has one. For HELLO_ACK, see hello_acked()."""
    match message:
        case messages.HeartbeatAck(dropped_epoch=int(epoch)):
            return e.ReplicaDropped(epoch)
        case messages.NoReplica():
            return e.NoReplicaReceived()
        case messages.Refused() as refusal:
            return e.RefusedReceived(refusal.code, refusal.text, refusal.term)
        case messages.Ack(epoch, part):
            return e.Acked(epoch, part, disks_only=message.disks_only)
        case messages.Missing(epoch, part, ranges):
            return e.FramesMissing(epoch, part, ranges) if ranges else e.Deferred(epoch, part)
        case messages.ResyncRequest(reason):
            return e.ReplicaRejected(reason)
        case messages.MemoryReport(attempt, has_image, problem, untried):
            return e.MemoryReported(attempt, has_image, problem, untried)
        case messages.Invalidated():
            return e.InvalidatedReceived()
        case messages.ShutdownRequest():
            return e.PeerShutdownRequested()
        case messages.SwitchoverReply(problem):
            return e.SwitchoverAnswered(problem)
        case messages.HandoverReply(messages.HandoverOutcome.RUNNING):
            return e.HandoverCompleted()
        case messages.HandoverReply(messages.HandoverOutcome.DECLINED, problem):
            return e.HandoverDeclined(problem)
        case messages.HandoverReply(_, problem):
            return e.HandoverPending(problem)
    return None


def hello_acked(message: messages.HelloAck, *, same_process: bool) -> e.HelloAcked:
    """Return the event for HELLO_ACK. `same_process`: the same secondary process has sent the previous HELLO_ACK."""
    return e.HelloAcked(
        same_process=same_process,
        has_image=message.has_image,
        last_epoch=message.last_epoch,
        has_replica=message.replica_epoch is not None,
        replica_epoch=message.replica_epoch,
        mirrors=message.mirrors,
        has_memory=message.has_memory,
    )


def to_message(request: e.Request, uuid: str) -> messages.FromPrimary:
    """Return the message that an instruction sends for the guest `uuid`."""
    match request:
        case e.QueryMissing(epoch, part):
            return messages.Query(epoch, part)
        case e.SendInvalidate() | e.SendEnd():
            return final_message(request)
        case e.SendSwitchoverRequest():
            return messages.SwitchoverRequest()
        case e.SendHandover(epoch, fault, position):
            return messages.Handover.of(epoch, uuid, fault, position)
        case e.SendMemoryRequest(attempt, wanted):
            return messages.MemoryRequest(attempt, wanted)
        case _:
            assert_never(request)


def final_message(request: e.SendInvalidate | e.SendEnd) -> messages.Invalidate | messages.End:
    """Return the INVALIDATE or END message for an instruction that ends the replica."""
    if isinstance(request, e.SendEnd):
        return messages.End(request.reason, request.disks)
    if request.reason.code == RefusalCode.SPLIT_BRAIN:
        return messages.Invalidate("The disks have diverged", split_brain=request.reason)
    return messages.Invalidate(request.reason.message.removesuffix("."))
