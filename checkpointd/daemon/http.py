"""A daemon's HTTP server: /metrics for Prometheus, /livez and /readyz for health probes.

It serves GET and HEAD, one request per connection. There is no authentication, because it is read-only, exposes no
secrets, and listens on loopback by default. To withstand slow or hostile clients, it limits the number of connections
(the oldest is evicted), their rate and duration, the length of a request, and how often a page is computed.
"""

from __future__ import annotations

import http.server
import io
import logging
import math
import select
import socket
import socketserver
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Self
from urllib.parse import urlsplit

from prometheus_client import CONTENT_TYPE_LATEST

from checkpointd import __version__
from checkpointd.util.closing import Closing
from checkpointd.util.errors import BUG_HINT, CheckpointdError, DaemonError
from checkpointd.util.wake import Wake
from checkpointd.wire.rate_limit import PortFilter, source_of

log = logging.getLogger(__name__)

CONNECTIONS = 16  # concurrent; enough for Prometheus, health probes and a few operators
REQUEST_TIMEOUT = 5.0  # s from accept to close
SWEEP = 0.1  # s between checks for expired connections, while any is open
HEAD_LIMIT = 8192  # bytes of request line and header fields
PACE = 0.01  # s between two accepts, from any address; a request holds the interpreter lock for up to 1 ms
REFRESH = 1.0  # s between two computations of a page, on average; a scrape costs each daemon 10 ms
BURST = 10  # computations above that average, so that only a flood gets cached pages

_Response = tuple[HTTPStatus, str, bytes]  # status, content type and body


class ListenError(DaemonError):
    """The HTTP address is in use or not local. Both may be temporary, so systemd restarts on this exit code."""


class HealthServer(Closing):
    """Serves /metrics, /livez and /readyz in background threads, from start() to close().

    `metrics` returns the Prometheus text. `live` and `ready` return the reasons why the probe fails; empty: it passes.
    The server's threads may call them at any time.
    """

    def __init__(
        self,
        host: str,
        port: int,
        *,
        metrics: Callable[[], str],
        live: Callable[[], list[str]],
        ready: Callable[[], list[str]],
    ) -> None:
        self._pages = {
            "/metrics": _Page(lambda: (HTTPStatus.OK, CONTENT_TYPE_LATEST, metrics().encode())),
            "/livez": _Page(lambda: _verdict(live())),
            "/readyz": _Page(lambda: _verdict(ready())),
        }
        try:
            self._server = _Server(self, host, port)
        except OSError as error:
            raise ListenError(
                f"Cannot listen on --metrics {host}:{port}: {error.strerror}. "
                "Choose another address, or use --no-metrics."
            ) from error
        self._thread = threading.Thread(target=self._server.serve, name="http", daemon=True)

    @property
    def url(self) -> str:
        """Return http://HOST:PORT, with the port that the kernel chose if port 0 was asked for."""
        host, port = self._server.server_address[:2]
        name = host.decode() if isinstance(host, bytes | bytearray) else host
        return f"http://[{name}]:{port}" if ":" in name else f"http://{name}:{port}"

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Stop listening and close all connections."""
        if self._thread.is_alive():
            self._server.stop()
            self._thread.join()
        self._server.server_close()

    def __enter__(self) -> Self:
        self.start()
        return self

    def answer(self, url: str) -> _Response:
        """Return the status, content type and body of the response to a GET of `url`."""
        try:
            path = urlsplit(url).path
        except ValueError:
            return _text(HTTPStatus.BAD_REQUEST, "Invalid URL.")
        if page := self._pages.get(path):
            return page.get(path)
        return _text(HTTPStatus.NOT_FOUND, f"Not found. Available: {', '.join(self._pages)}")


class _Page:
    """One page, such as /metrics, which is recomputed at a limited rate and otherwise cached. Thread-safe."""

    def __init__(self, compute: Callable[[], _Response]) -> None:
        self._compute, self._lock = compute, threading.Lock()
        self._last: _Response | None = None
        self._due = -math.inf  # when the next computation is allowed

    def get(self, path: str) -> _Response:
        with self._lock:
            now = time.monotonic()
            if self._last is None or now >= self._due:
                self._last = self._refresh(path)
                # The time just spent is added, so that slow computations cannot follow each other without a pause.
                self._due = max(self._due, now - BURST * REFRESH) + REFRESH + (time.monotonic() - now)
            return self._last

    def _refresh(self, path: str) -> _Response:
        try:
            return self._compute()
        except Exception as error:
            failure = _text(HTTPStatus.INTERNAL_SERVER_ERROR, "Internal error. See the log.")
            if self._last != failure:
                log.error(
                    "The HTTP request for %s failed, which affects only monitoring: %s. %s",
                    path,
                    str(error).rstrip("."),
                    BUG_HINT,
                    exc_info=not isinstance(error, CheckpointdError),  # an expected error needs no traceback
                )
            return failure


def _text(code: HTTPStatus, text: str) -> _Response:
    return code, "text/plain; charset=utf-8", text.encode() + b"\n"


def _verdict(reasons: list[str]) -> _Response:
    if reasons:
        return _text(HTTPStatus.SERVICE_UNAVAILABLE, "\n".join(reasons))
    return _text(HTTPStatus.OK, "ok")


class _Server(socketserver.ThreadingTCPServer):  # http.server's subclass queries the name server for its own address
    """An HTTP server with at most CONNECTIONS open connections, and at most as many more that are closing.

    A new connection evicts the oldest, and waits while too many are still closing.
    """

    daemon_threads = True
    timeout = 0  # handle_request() does not wait
    allow_reuse_address = True  # so that a restarted daemon can bind its port
    request_queue_size = 128  # listen queue; further clients must retransmit their SYN

    def __init__(self, health: HealthServer, host: str, port: int) -> None:
        self.health = health
        self._since: dict[socket.socket, float] = {}  # when each open connection was accepted, the oldest first
        self._ending: set[socket.socket] = set()  # connections shut down whose threads have not ended
        self._changed = threading.Condition()
        family, _, _, _, address = socket.getaddrinfo(host, port, flags=socket.AI_NUMERICHOST)[0]
        self.address_family = family
        self._stopped = Wake()
        super().__init__(address, _Handler)  # type: ignore[arg-type] # an IPv6 address has four fields
        self._filter = PortFilter([self.socket])

    def serve(self) -> None:
        """Serve until stop(). Unlike serve_forever(), this takes no CPU time without a connection."""
        poll = select.poll()
        poll.register(self, select.POLLIN)
        poll.register(self._stopped.fd, select.POLLIN)
        while self._stopped.fd not in dict(poll.poll(SWEEP * 1000 if self._since or self._filter.is_active else None)):
            self.handle_request()
            self._evict_expired()
            self._filter.update([])
            time.sleep(PACE)

    def stop(self) -> None:
        self._stopped.set()

    def process_request(self, request: Any, client_address: Any) -> None:
        self._filter.update([source_of(client_address[0])])
        with self._changed:
            if len(self._since) >= CONNECTIONS:
                self._evict(next(iter(self._since)))
            self._since[request] = time.monotonic()
            # The thread of an evicted connection exits immediately, unless the host is too busy to schedule it.
            has_capacity = self._changed.wait_for(lambda: len(self._ending) <= CONNECTIONS, REQUEST_TIMEOUT)
        if has_capacity:
            super().process_request(request, client_address)
        else:
            self.shutdown_request(request)

    def _evict_expired(self) -> None:
        limit = time.monotonic() - REQUEST_TIMEOUT
        with self._changed:
            for late in [connection for connection, since in self._since.items() if since < limit]:
                self._evict(late)

    def shutdown_request(self, request: Any) -> None:
        with self._changed:
            self._since.pop(request, None)
            self._ending.discard(request)
            self._changed.notify()
        super().shutdown_request(request)

    def server_close(self) -> None:
        super().server_close()
        self._stopped.close()
        with self._changed:
            for connection in list(self._since):
                self._evict(connection)

    def _evict(self, connection: socket.socket) -> None:
        """Shut down a client's connection, which ends the thread that serves it. The caller holds `_changed`."""
        del self._since[connection]
        self._ending.add(connection)
        with suppress(OSError):  # the client has already disconnected
            connection.shutdown(socket.SHUT_RDWR)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Log a failed request at debug level only, because clients disconnect routinely."""
        log.debug("HTTP request from %s failed: %.200r", client_address, sys.exception())


class _Handler(http.server.BaseHTTPRequestHandler):
    server: _Server
    server_version = f"checkpointd/{__version__}"
    sys_version = ""
    timeout = REQUEST_TIMEOUT

    def handle(self) -> None:
        """Serve one request. The header is read here, up to HEAD_LIMIT, because the base class accepts megabytes."""
        head = b""
        while b"\r\n\r\n" not in head:
            piece = self.connection.recv(HEAD_LIMIT - len(head))
            if not piece:  # disconnected, or too long
                return
            head += piece
        self.rfile.close()
        self.rfile = io.BytesIO(head)
        self.close_connection = True
        self.handle_one_request()

    def do_GET(self) -> None:
        code, kind, body = self.server.health.answer(self.path)
        self.send_response(code)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_HEAD = do_GET  # noqa: N815 - the name that http.server requires

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - its name in the base class
        log.debug("%.200r", format % args)
