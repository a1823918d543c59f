"""Isolates a vif of the secondary VM from the network, and exchanges its frames with the secondary instead
(docs/design/network.md).

    secondary VM ─► vif ─► ingress filter ─► tap ─► receive()
    secondary VM ◄─ vif ◄─ egress filter ◄─ marked ─ send()
                                 ▲
                    bridge ── unmarked: dropped

The filters outlive this process, and drop every frame once the tap is gone. Only connect() removes them.
"""

from __future__ import annotations

import errno
import os
import socket
import threading
from contextlib import ExitStack, suppress
from typing import Final

from checkpointd.devices.net import packet_socket, tc
from checkpointd.devices.net.checks import check_interface
from checkpointd.devices.net.packet_feed import MAX_RECORD
from checkpointd.devices.net.rtnetlink import Netlink
from checkpointd.native import bpf_redirect
from checkpointd.util.errors import HypervisorError

_RETRY: Final = (errno.EAGAIN, errno.ENOBUFS, errno.ENETDOWN)  # the vif may take the frame later


class IsolatedPort:
    """A vif of the secondary VM that is cut off from the network, and exchanges frames only with this object.

    Each frame begins with a virtio header (tc.HEADER). Thread-safe. After close(), the methods do nothing.
    """

    def __init__(self, name: str) -> None:
        """Isolate the interface `name`, whose guest must not have run yet. Raises HypervisorError; the guest must not
        run then.
        """
        if problem := check_interface(name):
            raise HypervisorError(f"Cannot isolate the secondary VM from the network. {problem}")
        self._name = name
        self._lock = threading.Lock()  # guards the descriptors against close()
        self._closed = False
        self._has_carrier = False  # as of the last query; False: query again
        try:
            with ExitStack() as opened:
                self._index = socket.if_nametoindex(name)
                self._tap = tc.create_tap(self._index)
                opened.callback(os.close, self._tap.fd)
                os.set_blocking(self._tap.fd, False)
                self._injector = opened.enter_context(packet_socket.open_injector(name, bpf_redirect.MARK))
                tc.isolate(self._index, self._tap.index)
                self._opened = opened.pop_all()
                self.indexes = self._index, self._tap.index  # of the interfaces whose events require a check()
        except OSError as error:
            raise HypervisorError(
                f"Cannot isolate the secondary VM's interface {name}: {error.strerror or error}. The VM is not "
                f"started. Check `tc qdisc show dev {name}`, and run `checkpointd check` for the guest."
            ) from error

    def fileno(self) -> int:
        """Return a descriptor that is readable while receive() has a frame, and once the tap was removed."""
        return self._tap.fd

    def receive(self) -> bytes | None:
        """Return the VM's oldest frame. None: there is none. Never blocks."""
        with self._lock, suppress(OSError):  # check() reports a tap that was removed
            return None if self._closed else os.read(self._tap.fd, MAX_RECORD)
        return None

    def send(self, data: bytes) -> bool:
        """Pass a frame to the VM. Returns False if it must be sent again later, because the vif has no carrier or its
        queue is full. A frame that the vif can never take, such as one above its MTU, is dropped.
        """
        with self._lock:
            if self._closed:
                return False
            try:
                if not self._has_carrier:  # without one, the kernel drops a frame and reports success
                    with Netlink() as netlink:
                        self._has_carrier = netlink.has_carrier(self._index)
                if self._has_carrier:
                    self._injector.sendmsg((data[: packet_socket.HEADER], memoryview(data)[tc.HEADER :]))
            except OSError as error:
                return error.errno not in _RETRY
            return self._has_carrier

    def discard(self) -> None:
        """Drop the frames that the paused secondary VM has sent and receive() has not returned. Call at each rollback.

        The next send() checks the vif's carrier again.
        """
        while self.receive() is not None:
            pass
        with self._lock:
            self._has_carrier = False

    def check(self) -> str | None:
        """Return how another program has broken the isolation; None: it is intact. Call this after each link or tc
        event. The filters are restored, but the VM may have sent frames and must be destroyed.
        """
        with self._lock:
            if self._closed:
                return None
            self._has_carrier = False
            name = tc.name_of(self._index) or self._name
            try:
                if not tc.is_isolated(self._index, self._tap.index):
                    tc.isolate(self._index, self._tap.index)
                    return f"Another program removed the filters that isolate {name}."
                if not tc.is_intact(self._tap.index):
                    return f"Another program removed or changed the tap of {name}."
            except OSError as error:
                return f"Cannot keep {name} isolated: {error.strerror}."
            problem = check_interface(name)
            return problem.message if problem else None

    def close(self) -> None:
        """Close the tap. The vif stays isolated. Idempotent."""
        with self._lock:
            self._closed = True
            self._opened.close()


def connect(name: str) -> None:
    """Connect an isolated vif to the network, at a promotion. Close its IsolatedPort first. Any process may call this.
    Does nothing if the vif is not isolated or does not exist. Raises HypervisorError; the call can be retried.
    """
    try:
        if (index := tc.index_of(name)) is not None:
            tc.end_isolation(index)
    except OSError as error:
        if error.errno != errno.ENODEV:
            raise HypervisorError(
                f"Cannot connect {name} to the network: {error.strerror}. The promotion is retried. Check `tc filter "
                f"show dev {name} ingress`."
            ) from error
