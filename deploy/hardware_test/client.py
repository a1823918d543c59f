"""Verify the guest `hwtest` during a switchover, a drill and a power cut, and print a verdict.

Run it on a machine that stays up (docs/guide/hardware-test.md). It needs only Python and ssh.
The exit code is 0 for PASSED, 1 for FAILED, and 3 for INCONCLUSIVE.
"""

from __future__ import annotations

import argparse
import json
import re
import socket
import statistics
import subprocess
import sys
import threading
import time
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from typing import Any

NUMBER_PORT, LOG_PORT = 7777, 7778  # as in create-guest
BASELINE = 10.0  # s in which the latency is measured; later the guest is unprotected at times, and replies at once
MIN_INTERRUPTION = 0.2  # s; TCP's shortest retransmission timeout
POLL = 1.0  # s; the period of the guest's reports
REPORTS = 3  # new ones of each check; the first two may cover work from before the failover
EXIT_CODES = {"PASSED": 0, "FAILED": 1, "INCONCLUSIVE": 3}


class Requests(threading.Thread):
    """Requests consecutive numbers over one connection. There is no pause between requests, so that with unbuffered
    output the client practically always has a reply that is in no checkpoint, and a failover undoes it.
    """

    def __init__(self, connection: socket.socket) -> None:
        super().__init__(daemon=True)
        self.connection, self.changed = connection, threading.Condition()
        self.count = self.last = 0
        self.latencies: list[float] = []  # s, until `threshold` is set
        self.threshold = 0.0  # s; a longer wait is an interruption
        self.interruptions: list[str] = []
        self.fault = ""

    def run(self) -> None:
        try:
            with self.connection.makefile("rb") as replies:
                while not self.fault:
                    began = time.monotonic()
                    self.connection.sendall(b"\n")
                    self._record(int(replies.readline()), time.monotonic() - began)
        except (OSError, ValueError):
            with self.changed:
                self.fault = "The connection was lost, as after a reboot of the guest."
                self.changed.notify_all()

    def _record(self, number: int, seconds: float) -> None:
        with self.changed:
            if self.count and number != self.last + 1:
                self.fault = f"The guest has replied with {number} after {self.last}."
            self.count, self.last = self.count + 1, number
            if not self.threshold:
                self.latencies.append(seconds)
            elif seconds > self.threshold:
                self.interruptions.append(f"{seconds:.2f} s until {time.strftime('%H:%M:%SZ', time.gmtime())}")
                print(f"The guest replies again, after {seconds:.2f} s.", flush=True)
            self.changed.notify_all()

    def wait(self, timeout: float) -> bool:
        """Wait up to `timeout` s for the reply to a future request, or for a fault. Return whether either came."""
        with self.changed:
            wanted = self.count + 2
            return self.changed.wait_for(lambda: bool(self.fault) or self.count >= wanted, timeout)


def checkpointd(host: str, *arguments: str) -> str:
    """Run a command on a host, and return its output. Raises CalledProcessError."""
    return subprocess.check_output(["ssh", host, "checkpointd", *arguments], stdin=subprocess.DEVNULL, text=True)


def history(host: str) -> list[dict[str, Any]]:
    return list(json.loads(checkpointd(host, "history", "hwtest", "--json"))["events"])


def explain_timeout(address: str, last: int, timeout: float) -> str:
    """Return why the connection hangs. After a rollback it does, because the guest has lost acknowledged segments."""
    with suppress(OSError, ValueError), socket.create_connection((address, NUMBER_PORT), timeout) as connection:
        connection.sendall(b"\n")
        if (number := int(connection.recv(32))) <= last:
            return f"The guest has lost state that the client has seen: it continues with {number} after {last}."
    return f"The guest has not replied on its connection for {timeout:g} s."


def read_log(address: str, timeout: float) -> str:
    with closing(HTTPConnection(address, LOG_PORT, timeout=timeout)) as connection:
        connection.request("GET", "/log")
        return connection.getresponse().read().decode(errors="replace")


def check_guest(address: str, timeout: float) -> str:
    """Wait up to `timeout` s for new reports of the guest's checks. Return the fault, or "" if both checks pass."""
    deadline, first = time.monotonic() + timeout, None
    while True:
        with suppress(OSError, HTTPException):
            log = read_log(address, timeout)
            if corrupt := re.search(r".*CORRUPT.*", log):
                return f"The guest reports: {corrupt[0]!r}."
            counts = [len(re.findall(rf"(?m)^{check} .* OK\b", log)) for check in ("tick", "stored")]
            first = first or counts
            if min(counts[0] - first[0], counts[1] - first[1]) >= REPORTS:
                return ""
        if time.monotonic() > deadline:
            return f"The guest has not verified both its memory and its disk in {timeout:g} s."
        time.sleep(POLL)


def verdict(fault: str, events: list[dict[str, Any]]) -> tuple[str, str]:
    """Return the verdict and its reason. `events`: those that `checkpointd history` has added during the test."""
    states = {(event["role"], event["state"]) for event in events}
    if fault or ("drill", "failed") in states:
        return "FAILED", fault or "A drill has failed."
    terms = {event["code"] for event in events if event["role"] == "agent"}
    evidence = {
        "switchover": ("primary", "handed-over") in states,  # its term is in the history of the host that is now off
        "passed drill": ("drill", "passed") in states,
        "failover": "failover" in terms,
    }
    if missing := [name for name, found in evidence.items() if not found]:
        return "INCONCLUSIVE", f"The history of this test has no {' and no '.join(missing)}. Repeat the test."
    # The other host's events may be missing. A failover to it then shows as a return without a preceding handover.
    failovers = [event for event in events if (event["role"], event["code"]) == ("agent", "failover")]
    own = [event for event in events if event["host"] == failovers[-1]["host"]]
    returns = sum(event["role"] == "agent" and event["code"] in ("failover", "switchover") for event in own)
    if len(failovers) > 1 or returns > sum(event["state"] == "handed-over" for event in own):
        return "INCONCLUSIVE", "The guest has failed over more than once. Find the cause in `checkpointd history`."
    return "PASSED", "The connection, every reply, the memory and the disk have survived."


def run(host: str, address: str, timeout: float) -> tuple[str, str]:
    """Run the test, print its measurements, and return the verdict. Raises the errors that main() handles."""
    checkpointd(host, "status", "hwtest", "--wait", "protected", "--timeout", f"{timeout:.0f}s")
    earlier, events = history(host), []
    read_log(address, timeout)  # a port that a firewall blocks must not appear as a fault of the guest
    with socket.create_connection((address, NUMBER_PORT), timeout) as connection:
        connection.settimeout(None)
        requests = Requests(connection)
        requests.start()
        time.sleep(BASELINE)
        if requests.wait(timeout) and not requests.fault:
            with requests.changed:
                requests.threshold = max(MIN_INTERRUPTION, 2 * max(requests.latencies))
            print("Ready. Run the switchover and the drill, and cut the power. Then press Enter.", flush=True)
            with suppress(EOFError, KeyboardInterrupt):
                input()
        with suppress(subprocess.CalledProcessError):  # ssh has printed why; a fault is still reported
            events = [event for event in history(host) if event not in earlier]
        # After the history was read, so that this reply and the guest's checks follow all of its events.
        fault = requests.fault if requests.wait(timeout) else explain_timeout(address, requests.last, timeout)
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
        requests.join()
    if milliseconds := [1000 * each for each in requests.latencies]:
        print(f"Latency while protected: median {statistics.median(milliseconds):.1f} ms, ", end="")
        print(f"maximum {max(milliseconds):.1f} ms, in {len(milliseconds)} replies.")
    print(f"Interruptions: {', '.join(requests.interruptions) or 'none'}. Replies: {requests.count}.")
    return verdict(fault or check_guest(address, timeout), events)


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("host", help="the ssh destination of the host that stays up, for `checkpointd history`")
    parser.add_argument("address", help="the guest's address")
    parser.add_argument("--timeout", type=float, default=60, help="seconds to wait for the guest (default: 60)")
    args = parser.parse_args(argv)
    try:
        word, reason = run(args.host, args.address, args.timeout)
    except (OSError, HTTPException, json.JSONDecodeError, subprocess.CalledProcessError) as error:
        needs = f"ssh to the host, and a protected guest that replies on TCP ports {NUMBER_PORT} and {LOG_PORT}"
        word, reason = "INCONCLUSIVE", f"The test needs {needs}: {error}"
    print(f"{word}: {reason}")
    return EXIT_CODES[word]


if __name__ == "__main__":
    sys.exit(main())
