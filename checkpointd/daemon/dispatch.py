"""Encodes requests to a daemon and their replies, and calls the handlers. ha/requests.py defines the requests.

A request is a dataclass. Its fields are the arguments, and its type parameter is the reply. Both transports, the
control socket (control.py) and the agent's port (cluster/rpc.py), carry the same JSON:

  {"request": "Claim", "arguments": {"guest": UUID, "term": 4}}
  {"result": ...}  or  {"error": MESSAGE, "code": PROBLEM_CODE}

Adjacent releases call each other, so unknown members are ignored. A new argument needs a default, or a new request if
it must not be ignored. A request that has timed out may still be executed.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping
from typing import Any, ClassVar, Final, Generic, TypeAlias, TypeVar, get_args

from checkpointd import __version__
from checkpointd.util import codec, errors
from checkpointd.util.errors import BUG_HINT, CheckpointdError, UsageError

log = logging.getLogger(__name__)

Reply = TypeVar("Reply")

TIMEOUT: Final = 5.0  # s; allows for an overloaded host, or for one slow client that is served first


class Request(Generic[Reply]):
    """A request to a daemon."""

    timeout: ClassVar[float] = TIMEOUT  # s that the caller waits for the reply
    outlasts_caller: ClassVar[bool] = False  # whether it is a change that continues if the command is interrupted


# A handler gets the arguments as keywords, and returns the reply. Its CheckpointdError is passed to the caller.
Handlers: TypeAlias = Mapping[type[Request[Any]], Callable[..., Any]]


def encode(request: Request[Any]) -> bytes:
    return codec.dumps({"request": type(request).__name__, "arguments": request})


def encode_error(error: CheckpointdError) -> bytes:
    return codec.dumps({"error": str(error), "code": error.problem_code})


def decode_reply(request: Request[Reply], message: bytes) -> Reply:
    """Decode the reply to `request`, and return its result. Raises the CheckpointdError that the daemon's handler has
    reported, or ValueError if `message` is malformed.
    """
    (base,) = vars(type(request))["__orig_bases__"]
    try:
        reply = json.loads(message)
        if "error" in reply:
            raise errors.BY_CODE.get(reply.get("code"), CheckpointdError)(str(reply["error"]))
        result: Reply = codec.decode(get_args(base)[0], reply["result"], lenient=True)
    except (TypeError, KeyError, AttributeError, RecursionError) as error:
        raise ValueError("neither a result nor an error") from error
    return result


class Dispatcher:
    """Decodes requests, and calls their handlers. Thread-safe."""

    def __init__(self, handlers: Handlers, internal_error: type[CheckpointdError]) -> None:
        """`handlers` maps each request class to the function that executes it. If one raises an unexpected exception,
        the reply reports an error of the class `internal_error`.
        """
        self._handlers = handlers
        self._kinds = {kind.__name__: kind for kind in handlers}
        self._internal_error = internal_error

    def decode(self, message: bytes) -> Request[Any]:
        """Decode a request. Raises UsageError if it is malformed, or if this daemon has no handler for it."""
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
                "The request %s failed with an internal error. The daemon keeps running. %s",
                type(request).__name__,
                BUG_HINT,
            )
            return encode_error(
                self._internal_error("The request failed with an internal error. See the daemon's log.")
            )
