"""Reports this service's state to systemd (sd_notify(3)), and detects a poweroff of the host. No function raises."""

from __future__ import annotations

import os
import socket
import subprocess

READY = "READY=1"
STOPPING = "STOPPING=1"
QUERY_LIMIT = 30.0  # s; systemctl replies within milliseconds, and within seconds on an overloaded host


def status(text: str) -> str:
    """Return the message for notify() that makes `systemctl status` show this text."""
    return "STATUS=" + text.replace("\n", " ")


def extend_timeout(seconds: float) -> str:
    """Return the message for notify() that lets the service's start or stop take at least this much longer."""
    return f"EXTEND_TIMEOUT_USEC={round(seconds * 1e6)}"


def is_service() -> bool:
    """Return whether this is the main process of a service."""
    return os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid())


def is_powering_off() -> bool:
    """Return whether systemd is powering the host off or halting it. False during a reboot, or if the query fails."""
    command = "systemctl", "list-jobs", "--no-legend", "--full"
    environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
    try:
        jobs = subprocess.run(command, capture_output=True, timeout=QUERY_LIMIT, env=environment).stdout
    except (OSError, subprocess.TimeoutExpired):
        return False
    return not {b"poweroff.target", b"halt.target"}.isdisjoint(jobs.split())


def notify(*messages: str) -> bool:
    """Send messages such as READY to systemd. Return False if they cannot be sent, as without systemd."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if address[:1] not in ("/", "@"):
        return False
    if address.startswith("@"):  # an abstract socket: its name starts with a NUL
        address = "\0" + address[1:]
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as out:
            out.connect(address)
            out.send("\n".join(messages).encode())
    except (OSError, ValueError):  # the socket is missing or full, or its name is invalid
        return False
    return True
