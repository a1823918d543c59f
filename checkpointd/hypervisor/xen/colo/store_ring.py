"""Resets a paused domain's connection to xenstored: its ring, watches and transactions.

oxenstored resets the ring on request, but keeps the old watches in its global tree, where they accumulate. The C
xenstored resets everything at XS_INTRODUCE, but accesses freed memory if it has read only part of a request. So both
get an XS_RESET_WATCHES in the guest's name: oxenstored after the reset, and the C xenstored before it, where the reply
proves that no request is incomplete. Source: Xen, docs/misc/xenstore-ring.txt and public/io/xs_wire.h.
"""

from __future__ import annotations

import secrets
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.xen.colo.interruptible_wait import Waiter
from checkpointd.hypervisor.xen.core.lib import Xenstore, check, ffi, lib

RING_SIZE = 1024  # bytes, for each direction
_REQUESTS, _REPLIES = 0, RING_SIZE  # offsets in the page
# The 32-bit fields after the rings, by their index in the page.
REQ_CONS, REQ_PROD, RSP_CONS, RSP_PROD, FEATURES, CONNECTION = range(2 * RING_SIZE // 4, 2 * RING_SIZE // 4 + 6)
_CAN_RECONNECT = 1  # XENSTORE_SERVER_FEATURE_RECONNECTION
_CONNECTED, _RECONNECT = 0, 1
HEADER = struct.Struct("<IIII")  # struct xsd_sockmsg: type, request ID, transaction, length
RESET_WATCHES = 21
_TYPES = 32  # above every message type
_INDICES = 1 << 32  # ring indices wrap around


class StorePage:
    """The guest's side of its xenstore ring page (struct xenstore_domain_interface). The content is untrusted."""

    def __init__(self, page: memoryview) -> None:
        self._bytes = page
        self.fields = page.cast("I")

    def ends_with_request(self) -> bool:
        """Return whether the last bytes that the guest has written look like a complete request, or there are none."""
        end = self.fields[REQ_PROD]
        recent = self._read(_REQUESTS, end - RING_SIZE, RING_SIZE)
        for length in range(RING_SIZE - HEADER.size + 1):
            kind, _, _, declared = HEADER.unpack_from(recent, RING_SIZE - HEADER.size - length)
            if declared == length and 0 < kind < _TYPES:
                return True
        return end == 0

    def send(self, message: bytes) -> bool:
        """Append a request to the ring. Returns False, and writes nothing, if the ring has no space for it."""
        end = self.fields[REQ_PROD]
        if (end - self.fields[REQ_CONS]) % _INDICES + len(message) > RING_SIZE:
            return False
        for at, byte in enumerate(message, end):
            self._bytes[_REQUESTS + at % RING_SIZE] = byte
        self.fields[REQ_PROD] = (end + len(message)) % _INDICES
        return True

    def unread(self) -> bytes:
        """Return the bytes of the replies and watch events in the ring, without consuming them."""
        start = self.fields[RSP_CONS]
        return self._read(_REPLIES, start, min((self.fields[RSP_PROD] - start) % _INDICES, RING_SIZE))

    def consume(self, count: int) -> None:
        self.fields[RSP_CONS] = (self.fields[RSP_CONS] + count) % _INDICES

    def _read(self, ring: int, start: int, count: int) -> bytes:
        return (bytes(self._bytes[ring : ring + RING_SIZE]) * 2)[start % RING_SIZE :][:count]


class StoreConnection:
    """Resets one domain's connection to xenstored. The methods need the domain paused, and raise HypervisorError."""

    def __init__(self, libs: Any, store: Xenstore, domid: int, pfn: int, waiter: Waiter) -> None:
        """Read from the ring at `pfn` whether xenstored supports a reconnection. The domain must not have run yet,
        because the guest can overwrite that flag.
        """
        self._libs = libs
        self._store = store
        self._domid = domid
        self._pfn = pfn
        self._waiter = waiter
        with self._mapped() as page:
            self._can_reconnect = bool(page.fields[FEATURES] & _CAN_RECONNECT)

    def can_reset(self) -> bool:
        """Return whether reset() is likely to succeed. False if xenstored cannot reconnect a ring, and the guest was
        paused while it was writing a request.
        """
        if self._can_reconnect:
            return True
        with self._mapped() as page:
            return page.ends_with_request()

    def reset(self, port: int) -> None:
        """Reset the domain's xenstore ring and watches, and bind the ring to the new event channel `port`. Once this
        returns, xenstored executes no request from before the reset.
        """

        def introduce() -> None:
            self._store.introduce(self._domid, self._pfn, port)

        with self._mapped() as page:
            if self._can_reconnect:
                page.fields[CONNECTION] = _RECONNECT
                introduce()
                self._waiter.until(lambda: page.fields[CONNECTION] == _CONNECTED, "xenstored did not reconnect")
                self._reset_watches(page, introduce)  # binding the port again raises an event
            else:
                self._reset_watches(page, lambda: self._store.read("domid"))  # any request makes it poll all rings
                introduce()

    def _reset_watches(self, page: StorePage, wake: Callable[[], object]) -> None:
        """Send XS_RESET_WATCHES on the guest's ring `page`, wait for the reply, and discard it and all earlier
        messages. `wake` makes xenstored read the ring, in place of the event that only the guest could send.
        """
        ident = secrets.randbits(32)  # the guest cannot have prepared this reply
        request = HEADER.pack(RESET_WATCHES, ident, 0, 1) + b"\0"
        reply = HEADER.pack(RESET_WATCHES, ident, 0, 3) + b"OK\0"
        sent, consumed = False, b""

        def replied() -> bool:
            nonlocal sent, consumed
            sent = sent or page.send(request)
            wake()
            unread = page.unread()
            found = (consumed + unread).find(reply)
            page.consume(len(unread) if found < 0 else found + len(reply) - len(consumed))
            consumed = (consumed + unread)[-len(reply) :]
            return found >= 0

        self._waiter.until(replied, "xenstored did not reply on the domain's ring")

    @contextmanager
    def _mapped(self) -> Iterator[StorePage]:
        out = ffi.new("void **")
        check(
            lib.xen_map_page(self._libs, self._domid, self._pfn, out),
            f"Cannot map the xenstore ring of domain {self._domid}",
        )
        try:
            with memoryview(ffi.buffer(out[0], PAGE_SIZE)) as view:
                page = StorePage(view)
                with page.fields:  # released, so that a traceback cannot read the page after it is unmapped
                    yield page
        finally:
            lib.xen_unmap_page(self._libs, out[0])
