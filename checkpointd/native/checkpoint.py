"""Captures a guest's dirty pages into an arena: in a pause, or in a pre-copy iteration while the guest runs."""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from checkpointd.native.bitmap import handle_of
from checkpointd.native.digest import DIGEST_SIZE
from checkpointd.native.library import ffi, lib
from checkpointd.util.errors import BUG_HINT, HypervisorError, NativeError
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

    from checkpointd._native import CData
    from checkpointd.native.arena import Arena
    from checkpointd.native.bitmap import Bitmap
    from checkpointd.native.digest import DigestKey
    from checkpointd.native.mappings import Mappings
    from checkpointd.native.page_cache import PageCache


MAX_COPY_THREADS = 3  # for the default; memory bandwidth limits the gain from more threads
TOO_MANY = lib.CK_TOO_MANY  # CaptureResult.status: the changed pages do not fit the arena
# Maximum pages scanned by one pre-copy iteration. Pages that the secondary already has use no arena space, so the arena
# alone does not bound an iteration. Scanning 1 GiB takes 0.2 s, during which the primary serves no requests.
SCAN_LIMIT = 1 << 18


def default_copy_threads() -> int:
    """Return the default number of threads that copy pages: the usable CPUs minus one, up to MAX_COPY_THREADS."""
    return min(MAX_COPY_THREADS, len(os.sched_getaffinity(0)) - 1)


class CopyThreads:
    """Worker threads that copy pages during one pause at a time, and sleep otherwise (csrc/copy_threads.h)."""

    def __init__(self, count: int) -> None:
        """Start `count` threads, or as many as the system allows. Raises MemoryError."""
        out = ffi.new("struct ck_copy_threads **")
        if lib.ck_copy_threads_new(count, out):
            raise MemoryError
        self.handle: CData = ffi.gc(out[0], lib.ck_copy_threads_free)

    def close(self) -> None:
        """Stop the threads. Idempotent."""
        ffi.release(self.handle)


@dataclass(slots=True)  # a frozen one takes ten times as long to create
class CaptureResult:
    """The result of a pause or a pre-copy iteration. After a failure (`status` is not 0) the arena is empty, and all
    dirty pages remain in the caller's `pending` bitmap. Times are nanoseconds of CLOCK_MONOTONIC.
    """

    status: int  # 0, TOO_MANY, or a negative errno
    step: str  # the failed step, such as "suspend", or "". With "resume" and status 0 the epoch is complete
    resume_status: int  # 0, or a negative errno from resume(), which is also called after a failure
    suspend_ns: int  # from the request until the guest was suspended
    harvest_ns: int  # includes the invalidation of mappings
    stage_ns: int
    context_ns: int
    audit_ns: int
    devices_ns: int  # waiting for the state of the device model
    output_ns: int
    resume_ns: int
    stopped_ns: int  # from suspended to running, so all phases after the first; 0 for a pre-copy iteration
    pages: int  # pages staged whole
    deltas: int  # pages staged as deltas
    zeros: int  # pages staged as all zero
    gone: int  # pfns staged as unpopulated
    uncached: int  # those of `pages` and `zeros` that the cache did not have
    unchanged: int  # dirty pages omitted because they equal the cache
    written: int  # lower bound of the pages that the guest has written: those staged, and `unchanged` minus `hot`
    known: int  # pages skipped because the secondary already has them
    dirty: int  # bits in `pending` after the harvest
    remaining: int  # bits in `pending` at the end
    mapping_fill: float  # the share of the mapping cache that was read; 0 as long as that has evicted nothing
    audited: int  # clean pages whose digests were taken
    cursor: int  # start pfn for the next audit (pause) or pre-copy iteration
    # The epoch number of each output that was closed, also after a failed pause.
    closed: tuple[int, ...]

    @property
    def problem(self) -> Problem | None:
        """Why the capture has failed. None if it has succeeded, or if its pages merely did not fit the arena."""
        status = min(self.status, 0) or self.resume_status
        if not status:
            return None
        seconds = f"{self.suspend_ns / 1e9:.1f} s"
        if self.step == "suspend" and status == -errno.ETIMEDOUT:
            return Problem(
                "suspend-not-acknowledged",
                f"The guest did not acknowledge the suspend request within {seconds}.",
                "Check whether the guest is paused, still booting, or short of CPU time.",
            )
        if self.step == "suspend" and status == -errno.EINPROGRESS:
            return Problem(
                "suspend-incomplete",
                f"The guest did not finish suspending within {seconds}.",
                "Check whether the guest is still booting or short of CPU time, and check its console for tasks that "
                "cannot be frozen.",
            )
        if self.step == "suspend" and status == -errno.ECANCELED:
            return Problem(
                "suspend-refused",
                f"The guest refused to suspend after {seconds}.",
                "Check the guest's kernel log for a task that cannot be frozen.",
            )
        if self.step == "suspend" and status == -errno.EBUSY:
            return Problem(
                "capture-failed",
                "The guest has another pending request, such as a shutdown or a save.",
                "No action is needed if that request was intended.",
            )
        if self.step == "devices" and status == -errno.ENOSPC:
            return Problem(
                "device-state-too-large",
                f"The guest's device model has more than {lib.CK_DEVICES_SIZE >> 10} KiB of state.",
                "Give the guest fewer emulated devices.",
            )
        return Problem(
            "capture-failed",
            f"Checkpoint step {self.step} failed: {os.strerror(-status)}.",
            "If this recurs, check the kernel log and `xl dmesg`.",
        )

    @property
    def pause_ns(self) -> int:
        """The time from the suspend request to the resume, in ns. It includes the guest's own suspend, because a Linux
        guest freezes its tasks as soon as it receives the request. The time of a failed suspend is not included.
        """
        return self.stopped_ns + (0 if self.step == "suspend" else self.suspend_ns)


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
_numbers = attrgetter(*CaptureResult.__match_args__[2:-1])  # the fields between `step` and `closed`


def _cache_handle(cache: PageCache, mappings: Mappings) -> CData:
    if cache.nr_pfns != mappings.nr_pfns:  # C does not check bounds
        raise ValueError(f"a page cache for {cache.nr_pfns} pfns where one for {mappings.nr_pfns} is needed")
    return cache.handle


def pause(
    table: int,
    mappings: Mappings,
    pending: Bitmap,
    carried: Bitmap,
    arena: Arena,
    *,
    key: DigestKey,
    cache: PageCache | None = None,
    keep_log: bool = False,
    hot: int = 0,
    audit: Bitmap | None = None,
    audit_cursor: int = 0,
    suspend_timeout_ns: int,
    outputs: Sequence[int] = (),
    keep_suspended: bool = False,
    detect_zero: bool = True,
    copy_threads: CopyThreads | None = None,
) -> CaptureResult:
    """Take one epoch in one native call: suspend the guest, harvest the dirty log, stage the dirty pages and the
    context in `arena`, audit clean pages, take the state of the device model, close the outputs, resume the guest.

    Dirty pages are added to `pending`, and move to `carried` when staged. `carried` must be empty. The caller clears it
    when the epoch is acknowledged, or merges it back into `pending` if the epoch is aborted.

    Pages that equal their copy in `cache` are omitted, and those with few changes become deltas. The caller clears the
    cache if the epoch is aborted. With `keep_log` the dirty log is not cleaned. `hot`: the number of pages that the
    last pause has left in the dirty log. They count toward the arena's limit only if they have changed.

    `audit` selects the pages to audit; None: all that were ever staged through `mappings`. Clean pages are audited
    round-robin from pfn `audit_cursor`. `outputs` are addresses of `struct ck_output` (csrc/output.h), closed in this
    order. With `keep_suspended` a successful pause leaves the guest suspended until the domain is closed.

    Raises ValueError, and NativeError if `carried` is not empty. Failures of the hypervisor or the guest are returned
    in the result.
    """
    request = _request(
        table, mappings, pending, carried=carried, arena=arena, cursor=audit_cursor, detect_zero=detect_zero
    )
    request.key, request.keep_log, request.hot = key.key, keep_log, hot
    if cache is not None:
        request.cache = _cache_handle(cache, mappings)
    if audit is not None:
        request.audit = handle_of(audit, mappings.nr_pfns)
    request.suspend_timeout_ns = suspend_timeout_ns
    if len(outputs) > lib.CK_OUTPUTS_MAX:
        raise ValueError(f"{len(outputs)} outputs to close: at most {lib.CK_OUTPUTS_MAX}")
    listed = ffi.new("struct ck_output *[]", [ffi.cast("struct ck_output *", address) for address in outputs])
    request.outputs, request.nr_outputs = listed, len(outputs)
    request.keep_suspended = keep_suspended
    if copy_threads is not None:
        request.copy_threads = copy_threads.handle
    result = ffi.new("struct ck_capture_result *")
    lib.ck_pause(request, result)
    return _result(result)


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
    cache: PageCache | None = None,
    known: WriteableBuffer | None = None,
    scan_limit: int = SCAN_LIMIT,
    page_limit: int = 0,
    skip_log: bool = False,
    copy_threads: CopyThreads | None = None,
) -> CaptureResult:
    """Stage dirty pages while the guest runs, in one native call. The dirty log is harvested into `pending`, unless
    `skip_log` is set. Then the pages in `pending` are staged from pfn `cursor` upwards, and from pfn 0 up to `cursor`.

    The iteration ends early when the arena is full, when `scan_limit` pages were scanned, or when the guest's p2m has
    changed. Unless `page_limit` is 0, it also ends with one to two times that many pages and deltas. The remainder
    stays in `pending`. `carried` and `cache` are used as in pause().

    `known` holds the secondary's digest of each page: 16 bytes per pfn, zero if there is none. A page whose digest
    (under `key`) matches is not staged, but still moves to `carried`; the dirty log covers later changes. The entry of
    each staged page is zeroed, because the secondary will hold another version. pause() does not update `known`, so
    `known` is invalid after the first successful pause. The `copy_threads` are used only with `known`.

    Raises as pause() does.
    """
    request = _request(table, mappings, pending, carried=carried, arena=arena, cursor=cursor, detect_zero=detect_zero)
    request.scan_limit, request.page_limit, request.skip_log = scan_limit, page_limit, skip_log
    if key is not None:
        request.key = key.key
    elif cache is not None or known is not None:
        raise ValueError("deltas and known digests require their key")
    if cache is not None:
        request.cache = _cache_handle(cache, mappings)
    if known is not None:
        digests = ffi.from_buffer("uint8_t[]", known, require_writable=True)
        if len(digests) != mappings.nr_pfns * DIGEST_SIZE:
            raise ValueError(f"{len(digests)} bytes of digests for {mappings.nr_pfns} pfns")
        request.known = digests
        if copy_threads is not None:
            request.copy_threads = copy_threads.handle
    result = ffi.new("struct ck_capture_result *")
    lib.ck_precopy(request, result)
    return _result(result)


class LateSuspendState(Enum):
    """The state of a guest after its suspend request has timed out."""

    PENDING = "pending"  # it may still suspend
    RESUMED = "resumed"  # it suspended late, and was resumed
    GONE = "gone"  # it has shut down, or another process controls it


def suspend(table: int, timeout_ns: int) -> CaptureResult:
    """Suspend the guest without capturing anything. On success it stays suspended until resume_late(), a pause() that
    resumes it, or the end of this process. Failures are returned in the result, as by pause().
    """
    hypervisor, result = ffi.cast("struct ck_hypervisor *", table), ffi.new("struct ck_capture_result *")
    started = time.monotonic_ns()
    result.status = hypervisor.suspend(hypervisor.domain, timeout_ns)
    result.suspend_ns = time.monotonic_ns() - started
    if result.status:  # the guest may have suspended anyway
        result.step, result.resume_status = lib.CK_STEP_SUSPEND, min(hypervisor.resume(hypervisor.domain), 0)
    return _result(result)


def count_dirty(table: int, pending: Bitmap) -> int:
    """Add the dirty log to `pending`, without cleaning the log, and return the number of pages in `pending`. The guest
    may be running. If the log is lost, all pages count as dirty.
    """
    return lib.ck_count_dirty(ffi.cast("void *", table), pending.handle)


def resume_late(table: int) -> LateSuspendState:
    """Resume the guest if it is suspended, even if it did so only after its suspend request had timed out. Returns
    whether it was resumed, may still suspend, or is gone. Raises HypervisorError.
    """
    status = lib.ck_resume_late(ffi.cast("void *", table))
    if status < 0 and status != -errno.ESHUTDOWN:
        raise HypervisorError(
            f"Cannot resume the guest: {os.strerror(-status)}. If the guest stays suspended, "
            "stop its primary, and run `checkpointd recover GUEST`."
        )
    if status < 0:
        return LateSuspendState.GONE
    return LateSuspendState.RESUMED if status else LateSuspendState.PENDING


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


def _result(result: CData) -> CaptureResult:
    if result.step == lib.CK_STEP_ARENA:
        raise NativeError(
            f"Internal error: the arena still holds an unacknowledged epoch (`carried` is not empty). {BUG_HINT}"
        )
    closed = tuple(result.closed[0 : result.nr_closed])
    values: list[Any] = [result.status, _STEPS[result.step], *_numbers(result), closed]
    return CaptureResult(*values)
