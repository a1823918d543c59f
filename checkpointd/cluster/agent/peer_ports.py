"""Tests the network between an etcd member on this host and the other members.

etcd 3.5 lists a peer as active until TCP times out, minutes after the last packet. Each member receives on connections
that it has opened, so those in both directions must work.
"""

from __future__ import annotations

import socket
import ssl
import struct
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from checkpointd.cluster.membership import CLIENT_CERTIFICATE

_ESTABLISHED, _LISTEN = "01", "0A"  # TCP_ESTABLISHED and TCP_LISTEN, as in /proc/net/tcp
_MEMBER: Final = Path("/etc/etcd/checkpointd/member.crt")  # from setup-etcd, whose peer ports reject clients
_STALLED: Final = 3  # consecutive retransmission timeouts, which take at least 1.4 s; one lost packet causes one


def stalled_addresses(own_urls: Iterable[str]) -> set[str]:
    """Return the remote IP addresses whose TCP connections to this host's etcd peer URLs `own_urls` keep timing out.
    etcd sends a heartbeat on each such connection every 1.7 s, so a broken path soon causes retransmissions.
    """
    return {address for address, timeouts in _sockets(own_urls, _ESTABLISHED) if timeouts >= _STALLED}


def has_listener(urls: Iterable[str]) -> bool:
    """Return whether a process on this host listens at the port of one of these URLs."""
    return any(_sockets(urls, _LISTEN))


def _sockets(urls: Iterable[str], wanted_state: str) -> Iterator[tuple[str, int]]:
    """Yield the remote address and the number of retransmission timeouts of each TCP socket in `wanted_state` whose
    local port is that of one of `urls`. Source: proc_net_tcp.rst in Linux's documentation.
    """
    ports = {urlsplit(url).port for url in urls}
    for family, table in ((socket.AF_INET, "tcp"), (socket.AF_INET6, "tcp6")):
        with suppress(OSError):  # IPv6 may be disabled
            for line in Path("/proc/thread-self/net", table).read_text("ascii").splitlines()[1:]:
                _, local, remote, state, _, _, timeouts, *_ = line.split()
                if state == wanted_state and int(local[-4:], 16) in ports:
                    words = struct.iter_unpack(">I", bytes.fromhex(remote.partition(":")[0]))
                    packed = b"".join(struct.pack("=I", *word) for word in words)
                    yield socket.inet_ntop(family, packed).removeprefix("::ffff:"), int(timeouts, 16)


def is_reachable(peer_url: str, stalled: Collection[str], certificates: Path, timeout: float) -> bool:
    """Return whether the etcd member at `peer_url` accepts a connection within `timeout` s. An address in `stalled`,
    whose connections to this host keep timing out, counts as unreachable.
    """
    url = urlsplit(peer_url)
    try:
        with socket.create_connection((url.hostname, url.port or 0), timeout) as connection:
            address = connection.getpeername()[0]
            if url.scheme == "https":
                _complete_handshake(connection, certificates)
    except (OSError, ValueError):
        return False
    return address not in stalled


def _complete_handshake(connection: socket.socket, certificates: Path) -> None:
    """Complete and close a TLS session on `connection`, because etcd logs a warning for each connection without one. A
    failure is ignored, because the members may use a separate CA among themselves.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # no data is exchanged
    with suppress(OSError):
        own = _MEMBER if _MEMBER.exists() else certificates / CLIENT_CERTIFICATE
        context.load_cert_chain(own, own.with_suffix(".key"), password="")
        with context.wrap_socket(connection) as secured:
            secured.unwrap()
