"""Protects lab guests, with host a as the primary and host b as the secondary."""

from __future__ import annotations

import json
import shlex
import time
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from checkpointd.util.closing import Closing
from tests.support.lab import daemons
from tests.support.lab.console import CONSOLES, TICK_LIMIT, Console, Follower
from tests.support.lab.daemons import Daemon
from tests.support.lab.guests import ADDRESS, BOOT, ECHO_PORT, STORE, STORE_UUID, STORED_TO, Guest
from tests.support.lab.image import VENV
from tests.support.lab.machine import SLOWDOWN, Machine
from tests.support.lab.paths import LabError
from tests.support.lab.provision import put_boot_disk

# s; a guest of 160 MiB is protected within 20 s on two idle cores. CI has two busy ones.
PROTECT_LIMIT = 900.0 * SLOWDOWN
# s from `xl create` to the first tick of a guest with firmware; a third of that on a slow machine.
FIRMWARE_LIMIT = 900.0
# s from the loss of the primary to the guest's next tick; 5 s on two idle cores.
FAILOVER_LIMIT = 300.0 * SLOWDOWN
# The secondary's heartbeat timeout. An emulated host can stall for seconds: with 5 s, host a of a slow machine was
# fenced while a new engine was starting.
PEER_TIMEOUT = "15s"
# The primary's timeouts, which would otherwise cause repeated resyncs with a slow secondary.
RELAXED_TIMEOUTS = {
    "peer-timeout": "20s",
    "ack-timeout": "120s",  # the first ack waits for the hotplug scripts of a shell
    "suspend-timeout": "30s",
    "max-output-delay": "60s",
    "stall-timeout": "10m",
    "heartbeat": "500ms",  # twenty per second would use a tenth of an emulated processor on each host
}
CONSOLE_FILE = f"--allow-guest-settings=serial=file:{CONSOLES}/*"  # for the log of a guest without PV drivers
CHECK_LIMIT = 300.0 * SLOWDOWN  # s; `check` takes a second on real hosts
STORE_SIZE = 16  # MiB; large enough to distinguish a full sync from a resync of the guest's writes
EPOCH_MEMORY = "256MiB"  # dom0 has 1 GiB, which includes COLO's checkpoint
# s after which a failover would have happened: several heartbeat timeouts, plus fencing.
NO_FAILOVER_WAIT = 45.0 * SLOWDOWN
STATUS_EVERY = 6.0  # s between two status polls inside dom0; each costs the daemon a second


@dataclass(frozen=True, slots=True)
class RunningGuest:
    """A running guest."""

    guest: Guest
    host: Machine
    domid: int
    uuid: str
    console: Console


class Rig(Closing):
    """Closes the consoles and logs that it has opened. `daemons.clear` removes daemons and guests."""

    def __init__(self, a: Machine, b: Machine) -> None:
        self.a, self.b = a, b
        self._open = ExitStack()

    def close(self) -> None:
        self._open.close()

    def console(self, host: Machine, name: str) -> Console:
        return self._open.enter_context(Console(host, name))

    def follow(self, daemon: Daemon) -> Follower:
        return self._open.enter_context(daemon.follow())

    def make_volumes(self, guest: Guest) -> None:
        """Create the guest's replicated volumes on both hosts. A boot disk is equal on both, to shorten the sync."""
        self.make_owner_volumes(guest)
        self.b.ssh(_EMPTY_STORE)
        if guest.hvm:
            put_boot_disk(self.b, guest)
            self.assign(STORE_UUID, STORE, BOOT, discard=True)
        else:
            self.assign(STORE_UUID, STORE)

    def make_owner_volumes(self, guest: Guest | None = None) -> None:
        """Create the guest's volumes on host a. Random data follows the area that it writes to."""
        self.a.ssh(_EMPTY_STORE)
        rest = f"bs=1M seek={STORED_TO} count={STORE_SIZE - STORED_TO}"
        self.a.ssh(f"dd if=/dev/urandom of={STORE} {rest} conv=notrunc,fsync status=none")
        if guest and guest.hvm:
            put_boot_disk(self.a, guest)

    def assign(self, uuid: str, *volumes: str, discard: bool = False) -> None:
        """Let the secondary on host b write to these volumes. `discard`: also if they are not blank."""
        self.b.ssh(f"checkpointd disk assign {uuid} {shlex.join(volumes)}", timeout=CHECK_LIMIT)
        if discard:
            self.b.ssh(f"checkpointd discard {uuid}", timeout=CHECK_LIMIT)

    def configure(self, guest: Guest, host: Machine) -> str:
        """Write the guest's xl configuration on `host`, and return its path."""
        path = f"/root/{guest.name}.test.cfg"
        host.ssh(f"printf %s {shlex.quote(guest.config())} > {path}")
        return path

    def create(self, guest: Guest, *, ticks: int = 2, host: Machine | None = None) -> RunningGuest:
        """Create the guest on `host` (default: host a), and wait until it has checked its memory `ticks` times."""
        host = host or self.a
        host.ssh(f"xl create -q {self.configure(guest, host)}")
        console = self.console(host, guest.name)
        console.wait_ticks(ticks, FIRMWARE_LIMIT if guest.hvm else TICK_LIMIT)
        return self.running(host, guest, console)

    def running(self, host: Machine, guest: Guest, console: Console) -> RunningGuest:
        """Look up the guest on that host. A reboot changes its domid."""
        domid = int(host.ssh(f"xl domid {guest.name}").out)
        return RunningGuest(guest, host, domid, self.uuid(host, guest.name), console)

    def uuid(self, host: Machine, name: str) -> str:
        return host.ssh(f"xl list -v {shlex.quote(name)}").out.splitlines()[1].split()[6]

    def secondary(self, *argv: str, name: str = "secondary", fence: bool = True) -> Daemon:
        """Start a secondary on host b, with the lab's fence."""
        return daemons.start(
            self.b,
            name,
            "secondary",
            "--listen",
            self.b.address,
            "--peer-timeout",
            PEER_TIMEOUT,
            "--engine-restart-timeout",
            PEER_TIMEOUT,
            "--fence-timeout",
            "60s",
            "--receive-buffer",
            EPOCH_MEMORY,
            "--allow-guest-settings",  # needed by lab.guests for consoles and for disks that are not replicated
            "serial=file:/var/log/xen/console/* disk=* device_model_args=*",
            *(["--fence-command", "lab-fence"] if fence else []),
            *argv,
        )

    def primary(
        self, running: RunningGuest, *argv: str, interval: str | None = "500ms", name: str = "primary"
    ) -> Daemon:
        timeouts = {f"CHECKPOINTD_{name.upper().replace('-', '_')}": value for name, value in RELAXED_TIMEOUTS.items()}
        return daemons.start(
            self.a,
            name,
            "primary",
            "--domid",
            str(running.domid),
            "--secondary",
            self.b.address,
            *(["--interval", interval] if interval else []),
            *argv,
            environment=timeouts,
        )

    def check(self, running: RunningGuest) -> None:
        """Assert that `checkpointd check` passes between the two hosts."""
        command = f"checkpointd check --domid {running.domid} --secondary {self.b.address}"
        result = self.a.ssh(command, timeout=CHECK_LIMIT, check=False)
        assert result.code == 0, f"{result.out}{result.err}"

    def protected(
        self,
        running: RunningGuest,
        daemon: Daemon,
        *,
        epochs: int = 3,
        limit: float = PROTECT_LIMIT,
        colo: bool = False,
    ) -> dict[str, Any]:
        """Wait until the guest is protected and epoch `epochs` is acknowledged, and return the primary's status. Raises
        LabError if the daemon exits. `colo`: also wait until COLO is the mode in effect.
        """
        # One process polls inside dom0, because starting one per poll takes seconds under emulation.
        script = _WAIT_PROTECTED.format(epochs=epochs, limit=limit, every=STATUS_EVERY, pid=daemon.pid, colo=colo)
        result = self.a.ssh(f"{VENV}/bin/python -c {shlex.quote(script)}", timeout=limit + 120, check=False)
        if result.code:
            raise LabError(f"not protected: {result.out}{result.err}\n{daemon.read_log()[-4000:]}")
        document: dict[str, Any] = json.loads(result.out)
        return document

    def warm(self) -> None:
        """Wait until the replica on host b is in a paused domain."""
        deadline = time.monotonic() + PROTECT_LIMIT
        while self.domain(self.b, "secondary")["replica_domid"] is None:
            assert time.monotonic() < deadline, "the replica has no domain"
            time.sleep(STATUS_EVERY)

    def echoes(self, host: Machine) -> bool:
        """Return whether the guest on this host echoes a datagram from its dom0."""
        return host.ssh(f'python3 -c "{_ASK}"', timeout=120).out.startswith("tick ")

    def check_runs_on_a(self, running: RunningGuest) -> None:
        """Wait for several new ticks of the guest. A single tick could come from a buffer."""
        running.console.wait_ticks(3, after=time.monotonic())
        assert "s" not in self.state(self.a, running.guest.name), "suspended"

    def check_not_started_on_b(self, running: RunningGuest) -> None:
        """Check that the guest does not tick on host b for NO_FAILOVER_WAIT seconds, and that any domain of it there is
        paused.
        """
        there = self.console(self.b, running.guest.name)
        try:
            there.wait(lambda _: bool(there.ticks), NO_FAILOVER_WAIT, "a tick")
        except LabError:
            pass
        else:
            raise AssertionError(f"the guest runs on host b:\n{there.text}")
        for name in (running.guest.name, f"{running.guest.name}--incoming", f"{running.guest.name}--replica-shell"):
            state = self.state(self.b, name)
            assert not state or "p" in state, f"{name} on host b is {state}"

    def domain(self, host: Machine, role: str) -> dict[str, Any]:
        """Return the status of the only domain of the only daemon with this role on `host`."""
        (daemon,) = (d for d in daemons.status(host)["daemons"] if d["role"] == role)
        (domain,) = daemon["domains"]
        return dict(domain)

    def state(self, host: Machine, name: str) -> str:
        """Return xl's state letters, such as "-b----", or "" if there is no such domain."""
        listed = self._listed(host, name)
        return listed[4] if listed else ""

    def memory(self, host: Machine, name: str) -> int:
        """Return a domain's memory in MiB."""
        return int(self._listed(host, name)[2])

    @staticmethod
    def _listed(host: Machine, name: str) -> list[str]:
        """Return the domain's columns of `xl list`; none if there is no such domain."""
        lines = host.ssh(f"xl list {shlex.quote(name)} 2>/dev/null", check=False).out.splitlines()
        return lines[1].split() if len(lines) > 1 else []


_EMPTY_STORE = f"rm -f {STORE} && truncate -s {STORE_SIZE}M {STORE}"
# Runs in dom0, which is on the guest's bridge.
_ASK = (
    "import socket; s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.settimeout(60);"
    f"s.connect(('{ADDRESS}', {ECHO_PORT})); s.send(b'hello'); print(s.recv(2000).decode())"
)
_WAIT_PROTECTED = """
import json, os, pathlib, sys, time
from checkpointd.daemon import registry
from checkpointd.daemon.control import send_command
from checkpointd.ha.requests import Status
from checkpointd.util.errors import CheckpointdError
deadline = time.monotonic() + {limit}
status = None
while time.monotonic() < deadline:
    if not os.path.exists("/proc/{pid}"):
        sys.exit("the daemon has exited")
    try:
        for entry in registry.running(pathlib.Path("/run/checkpointd")):
            if entry.pid == {pid}:
                status = send_command(entry, Status())
                in_mode = not {colo} or status["colo"]["mode"] == "colo"
                if in_mode and status["state"] == "protected" and (status["acked_epoch"] or 0) >= {epochs}:
                    print(json.dumps(status))
                    sys.exit(0)
    except CheckpointdError as error:  # busy
        status = error
    time.sleep({every})
sys.exit(f"after {limit} s: {{status}}")
"""
