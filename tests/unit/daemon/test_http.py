from __future__ import annotations

import logging
import socket
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest.mock import Mock

import pytest
from prometheus_client import CollectorRegistry, Counter, generate_latest

from checkpointd.daemon import http
from checkpointd.daemon.http import HealthServer, ListenError
from checkpointd.util.errors import BUG_HINT, DaemonError, UsageError
from checkpointd.wire import rate_limit
from tests.support.harness.processes import until

LONG = 60.0  # s; a generous timeout


class Daemon:
    """A fake daemon whose probe results the tests set."""

    def __init__(self) -> None:
        self.dead: list[str] = []
        self.unready: list[str] = []
        self.error: Exception | None = None
        self.registry = CollectorRegistry()
        Counter("checkpointd_test", "A test.", registry=self.registry).inc(7)

    def ready(self) -> list[str]:
        if self.error:
            raise self.error
        return self.unready

    def serve(self, host: str = "127.0.0.1", port: int = 0) -> HealthServer:
        return HealthServer(
            host,
            port,
            metrics=lambda: generate_latest(self.registry).decode(),
            live=lambda: self.dead,
            ready=self.ready,
        )


@pytest.fixture
def daemon() -> Daemon:
    return Daemon()


@pytest.fixture
def server(daemon: Daemon) -> Iterator[HealthServer]:
    before = set(threading.enumerate())
    with daemon.serve() as serving:
        yield serving
    for thread in set(threading.enumerate()) - before:
        thread.join(LONG)
        assert not thread.is_alive(), thread


def get(server: HealthServer, path: str, method: str = "GET") -> tuple[int, str, str]:
    request = urllib.request.Request(server.url + path, method=method)
    try:
        with urllib.request.urlopen(request, timeout=LONG) as answer:
            return answer.status, answer.headers["Content-Type"], answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.headers["Content-Type"], error.read().decode()


def connect(server: HealthServer) -> socket.socket:
    port = int(server.url.rsplit(":", 1)[1])
    return socket.create_connection(("127.0.0.1", port), timeout=LONG)


def answer_to(server: HealthServer, data: bytes) -> bytes:
    """Send a request, and return the reply up to the end of the connection."""
    with connect(server) as connection:
        connection.sendall(data)
        answer = b""
        try:
            while piece := connection.recv(65536):
                answer += piece
        except ConnectionResetError:
            pass  # the server closed before it had read the request
        return answer


def test_metrics_use_the_prometheus_format(server: HealthServer) -> None:
    code, kind, body = get(server, "/metrics")
    assert code == 200
    assert kind.startswith("text/plain; version=")
    assert "checkpointd_test_total 7.0" in body


def test_probes_of_healthy_daemon_return_ok(server: HealthServer) -> None:
    assert get(server, "/livez")[::2] == (200, "ok\n")
    assert get(server, "/readyz?verbose=1")[::2] == (200, "ok\n")


def test_failed_probe_lists_its_reasons(server: HealthServer, daemon: Daemon) -> None:
    daemon.unready = ["standby lost", "output held"]
    assert get(server, "/readyz")[::2] == (503, "standby lost\noutput held\n")
    assert get(server, "/livez")[0] == 200
    daemon.dead = ["no progress for 61 s"]
    assert get(server, "/livez")[::2] == (503, "no progress for 61 s\n")


def test_head_has_no_body(server: HealthServer) -> None:
    with connect(server) as connection:
        connection.sendall(b"HEAD /livez HTTP/1.0\r\n\r\n")
        answer = b"".join(iter(lambda: connection.recv(1000), b""))
    assert answer.startswith(b"HTTP/1.0 200 OK\r\n")
    assert b"Content-Length: 3\r\n" in answer
    assert answer.endswith(b"\r\n\r\n")


@pytest.mark.parametrize(
    ("request_line", "code"),
    [
        (b"GET /etc/passwd HTTP/1.1", b"404"),
        (b"GET /status HTTP/1.1", b"404"),
        (b"POST /readyz HTTP/1.1", b"501"),
        (b"GET /readyz HTTP/9.9", b"505"),
        (b"GET", b"400"),
        (b"GET http://[" + b"\2" * 7000 + b"] HTTP/1.0", b"400"),
        (b"GET http://[ HTTP/1.0", b"400"),
        (b"\x16\x03\x01\x02\x00", b"400"),
    ],
    ids=lambda value: repr(value[:24]),
)
def test_invalid_request_gets_an_error_status_and_no_warning(
    server: HealthServer, request_line: bytes, code: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.DEBUG, http.__name__):
        assert code in answer_to(server, request_line + b"\r\n\r\n")
    assert all(each.levelno == logging.DEBUG and len(each.getMessage()) <= 200 for each in caplog.records)
    assert get(server, "/livez")[0] == 200


def test_expected_error_is_logged_without_traceback(
    server: HealthServer, daemon: Daemon, caplog: pytest.LogCaptureFixture
) -> None:
    daemon.error = DaemonError("/run/checkpointd cannot be read")
    assert [get(server, f"/readyz?{n}")[0] for n in range(3)] == [500] * 3
    (record,) = caplog.records
    assert (
        record.getMessage()
        == "The HTTP request for /readyz failed, which affects only monitoring: /run/checkpointd cannot be read. "
        f"{BUG_HINT}"
    )
    assert not record.exc_info


def test_unexpected_error_returns_500_and_server_continues(
    server: HealthServer, daemon: Daemon, caplog: pytest.LogCaptureFixture
) -> None:
    daemon.error = RuntimeError("its secret reason")
    with caplog.at_level(logging.ERROR):
        code, _, body = get(server, "/readyz")
    assert (code, body) == (500, "Internal error. See the log.\n")
    assert "its secret reason" in caplog.text
    daemon.error = None
    assert get(server, "/readyz")[0] == 200


def test_oversized_request_is_disconnected(server: HealthServer) -> None:
    endless = b"GET /livez HTTP/1.1\r\n" + b"X: y\r\n" * http.HEAD_LIMIT
    assert answer_to(server, endless) == b""
    assert get(server, "/livez")[0] == 200


def test_connection_limit_evicts_the_oldest_client(server: HealthServer) -> None:
    idle = [connect(server) for _ in range(3 * http.CONNECTIONS)]
    try:
        assert get(server, "/livez")[0] == 200
        idle[0].settimeout(LONG)
        assert idle[0].recv(1) == b""  # hung up
        handlers = [thread for thread in threading.enumerate() if "process_request" in thread.name]
        assert len(handlers) <= 2 * http.CONNECTIONS
    finally:
        for connection in idle:
            connection.close()


def test_scrape_waits_for_evicted_connections_to_close(server: HealthServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy host, the threads of evicted clients exit late. The next client must not be rejected."""
    over, came = threading.Event(), threading.Semaphore(0)
    handle = http._Handler.handle

    def slowly(handler: http._Handler) -> None:
        handle(handler)
        assert over.wait(LONG)

    def counted(*_: object) -> bool:
        came.release()
        return True

    monkeypatch.setattr(http._Handler, "handle", slowly)
    monkeypatch.setattr(http._Server, "verify_request", counted)
    idle = [connect(server) for _ in range(2 * http.CONNECTIONS)]
    try:
        with ThreadPoolExecutor(1) as pool:
            scrape = pool.submit(get, server, "/livez")
            for _ in range(len(idle) + 1):
                assert came.acquire(timeout=LONG)
            over.set()
            assert scrape.result(LONG)[0] == 200
    finally:
        over.set()
        for connection in idle:
            connection.close()


@pytest.mark.expiring("daemon.http.REQUEST_TIMEOUT", after=0.05)
def test_slow_client_is_disconnected(daemon: Daemon, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "SWEEP", 0.01)
    with daemon.serve() as serving, connect(serving) as connection:
        connection.sendall(b"GET /livez HT")  # and no more
        assert connection.recv(1) == b""


def test_close_disconnects_all_clients(daemon: Daemon) -> None:
    serving = daemon.serve()
    serving.start()
    with connect(serving) as connection:
        connection.sendall(b"GET /livez")
        serving.close()
        with suppress(ConnectionResetError):  # it was not even accepted
            assert connection.recv(1) == b""


def test_restart_binds_the_same_port(daemon: Daemon) -> None:
    with daemon.serve() as first:
        port = int(first.url.rsplit(":", 1)[1])
        assert get(first, "/livez")[0] == 200
    with daemon.serve(port=port) as second:
        assert get(second, "/livez")[0] == 200


def test_unavailable_address_error_has_a_hint(server: HealthServer, daemon: Daemon) -> None:
    port = int(server.url.rsplit(":", 1)[1])
    with pytest.raises(ListenError, match=f"--metrics 127.0.0.1:{port}: .*--no-metrics"):
        daemon.serve(port=port)
    assert ListenError.exit_code != UsageError.exit_code, "systemd restarts an agent whose port was taken"


def test_ipv6(daemon: Daemon) -> None:
    try:
        serving = daemon.serve("::1")
    except UsageError:
        pytest.skip("no IPv6 on this machine")
    with serving:
        assert serving.url.startswith("http://[::1]:")
        assert get(serving, "/livez")[0] == 200


@pytest.mark.parametrize("path", ["/metrics", "/livez", "/readyz"])
def test_flood_of_requests_computes_a_page_once_per_second(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    clock, page = Mock(), Mock(return_value="")
    monkeypatch.setattr(http, "time", clock)
    with HealthServer("127.0.0.1", 0, metrics=page, live=page, ready=page) as server:
        for n in range(20 * 64):
            clock.monotonic.return_value = n / 64
            assert server.answer(f"{path}?{n}")[0] == 200
    assert page.call_count == http.BURST + 20


def test_flood_of_connections_is_blocked_and_released(server: HealthServer, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Mock(monotonic=lambda: 0.0)
    monkeypatch.setattr(rate_limit, "time", clock)
    monkeypatch.setattr(rate_limit, "UNKNOWN_RATE", 2)
    for _ in range(3):
        socket.create_connection(("127.0.0.1", server._server.server_address[1]), LONG, ("127.0.0.2", 0)).close()
    until(lambda: server._server._filter.is_active, "the block")
    assert get(server, "/livez")[0] == 200
    clock.monotonic = lambda: 2 * rate_limit.BLOCK_MAX
    until(lambda: not server._server._filter.is_active, "the end of the block")
