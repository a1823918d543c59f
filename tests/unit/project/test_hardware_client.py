"""The verdict of the client of docs/guide/hardware-test.md, with a scripted guest and history."""

from __future__ import annotations

import itertools
import socket
import subprocess
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any
from unittest.mock import Mock

import pytest

from deploy.hardware_test import client
from tests.support.harness.processes import TIMEOUT

# tests/integration/hypervisor/xen/test_commands.py passes the real events to the client.
SWITCHOVER = {"role": "primary", "state": "handed-over", "code": None, "host": "alpha"}
DRILL = {"role": "drill", "state": "passed", "code": None, "host": "beta"}
FAILOVER = {"role": "agent", "state": "term 4", "code": "failover", "host": "alpha"}
ALL: list[dict[str, Any]] = [SWITCHOVER, DRILL, FAILOVER]
TICK = "tick 17 uptime 23.41 checked OK ops 5003 mem_kb 131072 churn 0 echo 0 disk 0\n"
STORED = "stored 17 written 5003 read 1200 OK\n"
Continuation = Callable[[int], Iterable[int]]


class Scene:
    """A guest that counts until the operator presses Enter. `after` returns its further replies, from its next number.
    When they end, the guest closes the connection, or leaves it open if it `hangs`.
    """

    def __init__(self, listener: socket.socket) -> None:
        self.earlier: list[dict[str, Any]] = []
        self.events: list[dict[str, Any]] | None = ALL  # None: the host is unreachable
        self.after: Continuation = itertools.count
        self.hangs = False
        self._listener, self._entered = listener, threading.Event()

    def serve(self) -> None:
        with suppress(OSError), self._listener.accept()[0] as connection:

            def numbers() -> Iterator[int]:
                number = 1
                while not self._entered.is_set():
                    yield number
                    number += 1
                yield from self.after(number)

            replies = numbers()
            while connection.recv(1) and (number := next(replies, None)):
                connection.sendall(b"%d\n" % number)
            while self.hangs and connection.recv(1):
                pass

    def history(self, host: str) -> list[dict[str, Any]]:
        if not self._entered.is_set():
            return self.earlier
        if self.events is None:
            raise subprocess.CalledProcessError(255, "ssh")
        return self.earlier + self.events

    def enter(self) -> None:
        self._entered.set()

    def run(self) -> int:
        (thread := threading.Thread(target=self.serve, daemon=True)).start()
        code = client.main(["alpha", "127.0.0.1", f"--timeout={TIMEOUT}"])
        thread.join(TIMEOUT)
        return code


@pytest.fixture
def listener(monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as made:
        monkeypatch.setattr(client, "NUMBER_PORT", made.getsockname()[1])
        yield made


@pytest.fixture
def scene(listener: socket.socket, monkeypatch: pytest.MonkeyPatch) -> Scene:
    made = Scene(listener)
    monkeypatch.setattr(client, "BASELINE", 0)
    monkeypatch.setattr(client, "checkpointd", lambda *_: "")
    monkeypatch.setattr(client, "history", made.history)
    monkeypatch.setattr("builtins.input", made.enter)
    set_log(monkeypatch, lambda reads: (TICK + STORED) * reads)
    return made


def set_log(monkeypatch: pytest.MonkeyPatch, text: Callable[[int], str]) -> None:
    reads = itertools.count()
    monkeypatch.setattr(client, "POLL", 0)
    monkeypatch.setattr(client, "read_log", lambda *_: text(next(reads)))


def test_guest_that_survives_all_events_passes(scene: Scene, capsys: pytest.CaptureFixture[str]) -> None:
    assert scene.run() == 0
    *_, latency, interruptions, verdict = capsys.readouterr().out.splitlines()
    assert latency.startswith("Latency while protected: median ")
    assert interruptions.startswith("Interruptions: ")
    assert verdict.startswith("PASSED: ")


@pytest.mark.parametrize("missing", ALL, ids=["switchover", "drill", "failover"])
def test_event_from_before_the_test_is_no_evidence(scene: Scene, missing: dict[str, Any]) -> None:
    scene.earlier, scene.events = [missing], [event for event in ALL if event != missing]
    assert scene.run() == client.EXIT_CODES["INCONCLUSIVE"]


@pytest.mark.parametrize("hosts", [{"alpha"}, {"alpha", "beta"}], ids=["beta-off", "beta-back"])
@pytest.mark.parametrize("moves", ["SF", "SSSF", "SFSF", "SFFF", "FFSF", "FSSF", "SSFF"])
def test_only_one_failover_passes(moves: str, hosts: set[str]) -> None:
    """The guest starts on alpha, and changes its host by each switchover (S) and failover (F)."""
    events: list[dict[str, Any]] = []
    for term, move in enumerate(moves):
        old, new = ("beta", "alpha") if term % 2 else ("alpha", "beta")
        events += [SWITCHOVER | {"host": old}] * (move == "S")
        events.append(
            FAILOVER | {"host": new, "state": f"term {term}"} | ({"code": "switchover"} if move == "S" else {})
        )
    word, _ = client.verdict("", [DRILL, *(each for each in events if each["host"] in hosts)])
    assert word == ("PASSED" if moves.count("F") == 1 else "INCONCLUSIVE")


def test_unreachable_host_is_no_evidence(scene: Scene) -> None:
    scene.events = None
    assert scene.run() == client.EXIT_CODES["INCONCLUSIVE"]


def test_blocked_port_of_the_log_ends_the_test_before_the_power_cut(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(client, "read_log", Mock(side_effect=ConnectionRefusedError))
    assert client.main(["alpha", "127.0.0.1", "--timeout=1"]) == client.EXIT_CODES["INCONCLUSIVE"]
    assert f"and {client.LOG_PORT}" in capsys.readouterr().out


def test_login_script_that_prints_text_is_no_fault_of_the_guest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "checkpointd", lambda *_: "Welcome\n{}")
    assert client.main(["alpha", "127.0.0.1"]) == client.EXIT_CODES["INCONCLUSIVE"]


def test_failed_drill_fails_even_if_another_passes(scene: Scene) -> None:
    scene.events = [DRILL | {"state": "failed"}, *ALL]
    assert scene.run() == 1


@pytest.mark.parametrize("events", [ALL, [], None], ids=["all-events", "no-event", "no-history"])
@pytest.mark.parametrize(
    "after",
    [lambda number: itertools.count(number - 1), lambda number: itertools.count(number + 1), lambda number: ()],
    ids=["repeated", "skipped", "rebooted"],
)
def test_wrong_reply_or_lost_connection_fails(
    scene: Scene, after: Continuation, events: list[dict[str, Any]] | None
) -> None:
    scene.after, scene.events = after, events
    assert scene.run() == 1


@pytest.mark.parametrize(("offset", "reason"), [(0, "lost state that the client has seen"), (1, "has not replied")])
def test_hanging_connection_fails(
    scene: Scene,
    listener: socket.socket,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    offset: int,
    reason: str,
) -> None:
    """This is the effect of a failover with unbuffered output. A new connection shows the guest's next number."""
    real_wait, silent, last = client.Requests.wait, threading.Event(), [0]

    def answer_new_connection() -> None:
        with listener.accept()[0] as connection:
            connection.recv(1)
            connection.sendall(b"%d\n" % (last[0] + offset))

    def hang(number: int) -> Iterable[int]:
        last[0] = number - 1
        threading.Thread(target=answer_new_connection, daemon=True).start()
        silent.set()
        return ()

    def wait(requests: client.Requests, timeout: float) -> bool:
        """The timeout expires as soon as the client has the last reply."""
        if requests.threshold:
            assert silent.wait(TIMEOUT)
            with requests.changed:
                assert requests.changed.wait_for(lambda: requests.last == last[0], TIMEOUT)
        return real_wait(requests, 0 if requests.threshold else timeout)

    scene.after, scene.hangs = hang, True
    monkeypatch.setattr(client.Requests, "wait", wait)
    assert scene.run() == 1
    assert reason in capsys.readouterr().out


def test_corruption_in_the_guest_fails(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    set_log(monkeypatch, lambda reads: (TICK + STORED) * reads + "CORRUPT block 3\n" * (reads == client.REPORTS))
    assert scene.run() == 1


@pytest.mark.parametrize("working", [TICK, STORED, ""], ids=["memory", "disk", "neither"])
def test_both_checks_of_the_guest_must_report_again(monkeypatch: pytest.MonkeyPatch, working: str) -> None:
    set_log(monkeypatch, lambda reads: (TICK + STORED) * 9 + working * reads)
    monkeypatch.setattr(client, "time", type("Clock", (), {"monotonic": itertools.count().__next__, "sleep": float}))
    assert "has not verified" in client.check_guest("127.0.0.1", timeout=9)


def test_only_waits_after_the_baseline_are_interruptions() -> None:
    with socket.socket() as unused:
        requests = client.Requests(unused)
    requests._record(1, 0.5)
    requests.threshold = 1.0
    requests._record(2, 0.001)
    requests._record(3, 2.5)
    assert (requests.latencies, [each.split()[0] for each in requests.interruptions]) == ([0.5], ["2.50"])
