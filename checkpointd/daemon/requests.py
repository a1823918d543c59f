"""The table of requests, their encoding, and the dispatcher. cluster/requests.py continues the table with the requests
whose types belong to the cluster.

A request is a dataclass. Its fields are the arguments, and its type parameter is the reply. Both transports, the
control socket (control.py) and the agent's port (cluster/rpc.py), carry the same JSON:

  {"request": "Claim", "arguments": {"guest": UUID, "term": 4}}
  {"result": ...}  or  {"error": MESSAGE, "exit_code": NUMBER}

Adjacent releases call each other, so unknown members are ignored. A new argument needs a default, or a new request if
it must not be ignored. A request that has timed out may still be executed.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final, Generic, TypeAlias, TypeVar, get_args

from checkpointd import __version__
from checkpointd.util import codec, errors
from checkpointd.util.errors import CheckpointdError, UsageError
from checkpointd.util.problem import Problem

log = logging.getLogger(__name__)

Reply = TypeVar("Reply")

TIMEOUT: Final = 5.0  # s; allows for an overloaded host, or for one slow client that is served first
METRICS_TIMEOUT: Final = 3.0  # s; a daemon that hangs must not fail the scrape of its host, which may take 5 s


class Request(Generic[Reply]):
    """A request to a daemon. An argument `guest` is a UUID, unless noted."""

    timeout: ClassVar[float] = TIMEOUT  # s that the caller waits for the reply


# -------------------------------------------------------------------- to any daemon


@dataclass(frozen=True)
class Status(Request[Any]):
    """Return the PrimaryStatus, SecondaryStatus or AgentStatus as JSON values, which callers may pass on unchanged."""


@dataclass(frozen=True)
class Metrics(Request[str]):
    """Return the metrics in Prometheus's text format."""

    timeout = METRICS_TIMEOUT


# -------------------------------------------------------------------- to a primary


@dataclass(frozen=True)
class Standalone(Request[int]):
    """Continue without the secondary, whose host is off. Return the ns since its last message; 0: there was none."""

    guest: str


@dataclass(frozen=True)
class Switchover(Request[None]):
    """Begin to move the guest to the secondary's host."""


@dataclass(frozen=True)
class Resize(Request[None]):
    """Pause protection, and grow the guest's disks."""


@dataclass(frozen=True)
class Detach(Request[None]):
    """Exit at once, without a message to the secondary. Blocked output stays blocked."""


# -------------------------------------------------------------------- to the secondary


@dataclass(frozen=True)
class AgentPoll(Request[Any]):
    """Record whether this host's agent could claim a guest, and return the reply to Status."""

    obstacle: Problem | None  # why it could not
    valid_ns: int  # without another poll in this time, the agent counts as down
    guests: Mapping[str, Problem] = field(default_factory=dict)  # the obstacles of single guests, by UUID


@dataclass(frozen=True)
class Failover(Request[None]):
    """Promote the replica without a fence, because the primary's host is off."""

    guest: str


@dataclass(frozen=True)
class Evict(Request[None]):
    """Close the guest's volumes, and drop its memory."""

    guest: str
    reason: str
    replica: bool  # even a complete replica


@dataclass(frozen=True)
class Claim(Request[None]):
    """Begin to claim a guest whose primary is lost in `term`."""

    guest: str
    term: int


@dataclass(frozen=True)
class Promote(Request[None]):
    """Adopt the record with which the claim has won, and begin to start the guest."""

    guest: str
    record: Any  # a TermRecord, which the handler decodes


@dataclass(frozen=True)
class CancelPromotion(Request[None]):
    """Make sure that the guest is never started from its replica."""

    guest: str


@dataclass(frozen=True)
class DropReplica(Request[None]):
    """Drop a replica from before `term`."""

    guest: str
    term: int


@dataclass(frozen=True)
class Quiesce(Request[dict[str, Any]]):
    """Hold the volumes at one epoch. Return the "token" of the lease, that "epoch", and its "time"."""

    guest: str
    timeout_ns: int


@dataclass(frozen=True)
class RenewQuiesce(Request[None]):
    """Renew the lease of Quiesce."""

    guest: str
    token: str


@dataclass(frozen=True)
class Unquiesce(Request[None]):
    """End the lease of Quiesce."""

    guest: str
    token: str


# -------------------------------------------------------------------- encoding and dispatching

# A handler gets the arguments as keywords, and returns the reply. Its CheckpointdError is passed to the caller.
Handlers: TypeAlias = Mapping[type[Request[Any]], Callable[..., Any]]

# An error keeps its class; the exit code identifies the class.
_ERROR_CLASSES: Final = {
    kind.exit_code: kind
    for kind in vars(errors).values()
    if isinstance(kind, type) and issubclass(kind, CheckpointdError)
}


def encode(request: Request[Any]) -> bytes:
    return codec.dumps({"request": type(request).__name__, "arguments": request})


def encode_error(error: CheckpointdError) -> bytes:
    return codec.dumps({"error": str(error), "exit_code": error.exit_code})


def decode_reply(request: Request[Reply], message: bytes) -> Reply:
    """Return the result. Raises the handler's CheckpointdError, or ValueError if `message` is malformed."""
    (base,) = vars(type(request))["__orig_bases__"]
    try:
        reply = json.loads(message)
        if "error" in reply:
            raise _ERROR_CLASSES.get(reply.get("exit_code"), CheckpointdError)(str(reply["error"]))
        result: Reply = codec.decode(get_args(base)[0], reply["result"], lenient=True)
    except (TypeError, KeyError, AttributeError, RecursionError) as error:
        raise ValueError("neither a result nor an error") from error
    return result


class Dispatcher:
    """Decodes requests, and calls their handlers. Thread-safe."""

    def __init__(self, handlers: Handlers, internal_error: type[CheckpointdError]) -> None:
        """`internal_error` is reported to the caller if a handler has a bug."""
        self._handlers = handlers
        self._kinds = {kind.__name__: kind for kind in handlers}
        self._internal_error = internal_error

    def decode(self, message: bytes) -> Request[Any]:
        """Return a request that has a handler. Raises UsageError."""
        try:
            fields = codec.parse(message)
            name, arguments = str(fields["request"]), fields.get("arguments", {})
        except (ValueError, TypeError, KeyError):
            raise UsageError('Malformed request. Expected {"request": NAME, "arguments": {...}}.') from None
        advice = (
            f"It is checkpointd {__version__}. Use the same release on both sides, and restart it after an upgrade."
        )
        if name not in self._kinds:
            known = ", ".join(sorted(self._kinds))
            raise UsageError(f"Unknown request {codec.one_line(name, 64)!r}. The daemon supports: {known}. {advice}")
        try:
            return codec.decode(self._kinds[name], arguments, lenient=True)
        except codec.CodecError as error:
            raise UsageError(
                f"Invalid arguments for the request {name}: {error}. The daemon has not executed it. {advice}"
            ) from None

    def execute(self, request: Request[Any]) -> bytes:
        """Call the handler, and return its encoded result or error."""
        try:
            return json.dumps({"result": codec.encode(self._handlers[type(request)](**vars(request)))}).encode()
        except CheckpointdError as error:
            return encode_error(error)
        except Exception:
            log.exception(
                "The request %s failed with an internal error. The daemon keeps running. Report this as a bug, with "
                "the output of `checkpointd diagnose`.",
                type(request).__name__,
            )
            return encode_error(
                self._internal_error("The request failed with an internal error. See the daemon's log.")
            )
