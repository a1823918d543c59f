"""Copies the dirty pages of a guest into an arena: in a pause, or in a live round while the guest runs."""

from __future__ import annotations

import errno
import os
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING

from checkpointd.native.bitmap import handle_of
from checkpointd.native.digest import DIGEST_SIZE
from checkpointd.native.library import ffi, lib
from checkpointd.util.errors import HypervisorError, NativeError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from _typeshed import WriteableBuffer

    from checkpointd._native import CData
    from checkpointd.native.arena import Arena
    from checkpointd.native.bitmap import Bitmap
    from checkpointd.native.copy_threads import CopyThreads
    from checkpointd.native.digest import DigestKey
    from checkpointd.native.mappings import Mappings

TOO_MANY = lib.CK_TOO_MANY  # Outcome.status: the dirty set does not fit the arena
# Pages that a live round looks at, at most. A page that the secondary has already takes no room in the arena, so a full
# arena may never end the round. To look at 1 GiB takes 0.2 s, and the engine answers nobody meanwhile.
LOOKS = 1 << 18


@dataclass(frozen=True, slots=True)
class CaptureResult:
    """Tells how a pause or a live round went. If it failed (`status` is not 0), the arena is empty, and every dirty
    page is in `pending`, so that the next one takes it. Times are nanoseconds of CLOCK_MONOTONIC.
    """

    status: int  # 0, TOO_MANY, or a negative errno
    step: str  # the step that failed, such as "suspend"; "": none; "resume" with status 0: the epoch is still whole
    resume_status: int  # 0, or a negative errno from resume(), which is called also after a failure
    suspend_ns: int  # from the request until the guest had stopped
    harvest_ns: int  # includes the invalidation of mappings
    stage_ns: int
    context_ns: int
    audit_ns: int
    devices_ns: int  # waiting for the state of the device model
    output_ns: int
    resume_ns: int
    pause_ns: int  # from the guest stopped to the guest running; 0 for a live round
    pages: int  # pages staged with data
    zeros: int  # pages staged as all zero
    gone: int  # pfns staged as having no memory any more
    known: int  # pages left out because the secondary has them already
    dirty: int  # bits in `pending` after the harvest
    remaining: int  # bits in `pending` at the end
    audited: int  # clean pages whose digests were taken
    cursor: int  # where the next audit (pause) or the next live round should begin
    # For each output that was closed, the number that the output gave to its epoch. Also after a pause that failed.
    closed: tuple[int, ...]

    @property
    def fault(self) -> str:
        """What has failed, in words for people. "": nothing has."""
        status = self.status or self.resume_status
        if status == TOO_MANY:
            return f"{self.dirty} dirty pages do not fit the arena"
        if self.step == "suspend" and status in _NOT_STOPPED:
            return f"suspend: within {self.suspend_ns / 1e9:.1f} s the guest {_NOT_STOPPED[status]}"
        if self.step == "devices" and status == -errno.ENOSPC:
            room = f"{lib.CK_DEVICES_SIZE >> 10} KiB"
            return f"the guest's device model has more than {room} of state: give the guest fewer emulated devices"
        return f"{self.step}: {os.strerror(-status)}" if status else ""

    @property
    def still_ns(self) -> int:
        """The longest time, in ns, for which the guest's tasks can have stood still. It includes the time for
        suspending, because tasks may stop as soon as the guest is asked to suspend.
        """
        return self.pause_ns + (0 if self.step == "suspend" else self.suspend_ns)

    @property
    def trying_ns(self) -> int:
        """For how many ns the guest has been trying to stop, in vain so far. 0: it is not trying."""
        return self.suspend_ns if self.step == "suspend" and self.status == -errno.EINPROGRESS else 0


_NOT_STOPPED = {
    -errno.ETIMEDOUT: "has not taken the request: it is paused, still booting, or short of processor time",
    -errno.EINPROGRESS: "has not come to rest: it is still booting or short of processor time, or a task cannot be "
    "frozen, as its console may say",
}


_STEPS = {
    lib.CK_STEP_NONE: "",
    lib.CK_STEP_ARENA: "arena",
    lib.CK_STEP_SUSPEND: "suspend",
    lib.CK_STEP_P2M: "p2m",
    lib.CK_STEP_HARVEST: "harvest",
    lib.CK_STEP_TYPES: "types",
    lib.CK_STEP_MAP: "map",
    lib.CK_STEP_STAGE: "stage",
    lib.CK_STEP_CONTEXT: "context",
    lib.CK_STEP_AUDIT: "audit",
    lib.CK_STEP_DEVICES: "devices",
    lib.CK_STEP_OUTPUT: "output",
    lib.CK_STEP_RESUME: "resume",
}
_NUMBERS = tuple(name for name in CaptureResult.__slots__ if name not in ("step", "closed"))


def pause(
    table: int,
    mappings: Mappings,
    pending: Bitmap,
    carried: Bitmap,
    arena: Arena,
    *,
    key: DigestKey,
    audit: Bitmap | None = None,
    audit_cursor: int = 0,
    suspend_timeout_ns: int,
    outputs: Sequence[int] = (),
    stay: bool = False,
    detect_zero: bool = True,
    helpers: CopyThreads | None = None,
) -> CaptureResult:
    """Take one epoch in one native call: suspend the guest, harvest the dirty log, stage the dirty pages and the
    context in `arena`, audit clean pages, take the state of the device model, close the outputs, resume the guest.

    Dirty pages are added to `pending`, and move to `carried` once they are staged. `carried` must be empty before. The
    caller clears it at the epoch's ack, or adds it to `pending` again if no ack will come.

    `audit` says which pages may be audited; None: all that were ever staged through `mappings`. Those that are not
    dirty now are audited in turn, from pfn `audit_cursor` on. `outputs` are addresses of `struct ck_output`
    (csrc/output.h), closed in this order. With `stay` the guest is left suspended if all went well; closing the domain
    resumes it.

    Raises ValueError, and NativeError if `carried` is not empty. What fails in the hypervisor or the guest is told by
    the outcome, and not raised.
    """
    request = _request(table, mappings, pending, carried, arena, audit_cursor, detect_zero)
    request.key = key.key
    if audit is not None:
        request.audit = handle_of(audit, mappings.nr_pfns)
    request.suspend_timeout_ns = suspend_timeout_ns
    if len(outputs) > lib.CK_OUTPUTS_MAX:
        raise ValueError(f"{len(outputs)} outputs to close: at most {lib.CK_OUTPUTS_MAX}")
    listed = ffi.new("struct ck_output *[]", [ffi.cast("struct ck_output *", address) for address in outputs])
    request.outputs, request.nr_outputs = listed, len(outputs)
    request.stay = stay
    if helpers is not None:
        request.helpers = helpers.handle
    result = ffi.new("struct ck_capture_result *")
    lib.ck_pause(request, result)
    return _outcome(result)


def precopy(
    table: int,
    mappings: Mappings,
    pending: Bitmap,
    carried: Bitmap,
    arena: Arena,
    *,
    cursor: int,
    detect_zero: bool = True,
    key: DigestKey | None = None,
    known: WriteableBuffer | None = None,
    looks: int = LOOKS,
) -> CaptureResult:
    """Stage dirty pages while the guest runs, in one native call. The dirty log is harvested into `pending`. Then the
    pages in `pending` are staged from pfn `cursor` upwards, and from pfn 0 up to `cursor`.

    The round ends early when the arena is full, when `looks` pages were looked at, or when the guest's memory map has
    changed. The rest then stays in `pending`. `carried` is used as by pause().

    `known` spares pages that the secondary has already. It has the secondary's digest of each page, 16 bytes for each
    pfn, all zero where there is none. A page that has this digest now (computed with `key`) is not staged, but gets
    into `carried` like the others. If the guest changes it later, the dirty log shows that. The digest of each page
    that is staged is set to zero in `known`, because the secondary will have another version of the page. A pause does
    not do so: once one has succeeded, `known` must not be used any more.

    Raises as pause() does.
    """
    request = _request(table, mappings, pending, carried, arena, cursor, detect_zero)
    request.looks = looks
    if known is not None:
        if key is None:
            raise ValueError("known digests need the key they were made with")
        request.key = key.key
        digests = ffi.from_buffer("uint8_t[]", known, require_writable=True)
        if len(digests) != mappings.nr_pfns * DIGEST_SIZE:
            raise ValueError(f"{len(digests)} bytes of digests for {mappings.nr_pfns} pfns")
        request.known = digests
    result = ffi.new("struct ck_capture_result *")
    lib.ck_precopy(request, result)
    return _outcome(result)


class LateSuspendState(Enum):
    """What has become of a guest that did not stop in time when a pause asked it to."""

    PENDING = "it may stop yet"
    CAME = "it has stopped, and was let go"
    OVER = "it has ended, or is somebody else's"


def resume_late(table: int) -> LateSuspendState:
    """Resume the guest if it has stopped too late, after the pause that asked for it had failed in suspend. Returns
    what has become of the guest. Raises HypervisorError.
    """
    status = lib.ck_resume_late(ffi.cast("void *", table))
    if status < 0 and status != -errno.ESHUTDOWN:
        raise HypervisorError(f"letting the guest go on failed: {os.strerror(-status)}")
    if status < 0:
        return LateSuspendState.OVER
    return LateSuspendState.CAME if status else LateSuspendState.PENDING


def _request(
    table: int, mappings: Mappings, pending: Bitmap, carried: Bitmap, arena: Arena, cursor: int, detect_zero: bool
) -> CData:
    nr_pfns = mappings.nr_pfns
    if mappings.table != table or arena.nr_pfns != nr_pfns or pending is carried:
        raise ValueError("table, mappings, bitmaps and arena must be of one domain, and distinct")
    request = ffi.new("struct ck_capture_request *")
    request.mappings = mappings.handle
    request.pending = handle_of(pending, nr_pfns)
    request.carried = handle_of(carried, nr_pfns)
    request.arena = arena.handle
    request.cursor = cursor % nr_pfns
    request.detect_zero = detect_zero
    return request


def _outcome(result: CData) -> CaptureResult:
    if result.step == lib.CK_STEP_ARENA:
        raise NativeError(
            "an arena was to be staged into before the epoch it carries was acknowledged or given "
            "back (its `carried` bitmap is not empty)"
        )
    numbers = {name: int(getattr(result, name)) for name in _NUMBERS}
    return CaptureResult(step=_STEPS[result.step], closed=tuple(result.closed[0 : result.nr_closed]), **numbers)
