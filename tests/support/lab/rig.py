"""A guest of the lab under protection: host a has it, host b stands by."""

from __future__ import annotations

import json
import shlex
import time
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from checkpointd.util.closing import Closing
from tests.support.lab import daemons, machine
from tests.support.lab.console import TICK_LIMIT, Console, Follower
from tests.support.lab.daemons import Daemon
from tests.support.lab.guests import ADDRESS, BOOT, ECHO_PORT, STORE, STORE_UUID, STORED_TO, Guest
from tests.support.lab.image import VENV
from tests.support.lab.machine import Machine
from tests.support.lab.paths import SUITES, LabError
from tests.support.lab.provision import put_boot_disk

# s; protection of 160 MiB begins within 20 s on two idle cores. CI has two busy ones.
PROTECT_LIMIT = 900.0
# s from `xl create` to the first tick of a guest with firmware; a third of that on a slow machine.
FIRMWARE_LIMIT = 900.0
# s from the loss of the primary to the guest's next tick; 5 s on two idle cores.
FAILOVER_LIMIT = 300.0
# Of the secondary's silence: in software emulation a host may stand still for seconds. With 5 s host a of a slow
# machine was fenced while a new engine began.
SILENCE = "15s"
# The same for the primary, which else would begin anew again and again with a secondary that is merely slow.
PATIENT = {
    "peer-timeout": "20s",
    "ack-timeout": "60s",
    "suspend-timeout": "30s",
    "max-output-delay": "60s",
    "stall-timeout": "10m",
    "heartbeat": "500ms",  # twenty a second would take a tenth of an emulated processor on either side
}
CHECK_LIMIT = 300.0  # s; a look at both hosts takes a second on real ones
STORE_SIZE = 16  # MiB; a copy of all of it can be told from one of what the guest has written to
FOLLOWED = 900.0  # s from a reboot to the guest that came up, and to its protection
EPOCH_MEMORY = "256MiB"  # dom0 has 1 GiB, for the replica too
# s; a secondary that wanted to act would have: several times its silence, and a fence.
NEVER = 45.0
STATUS_EVERY = 3.0  # s between two looks at `status`, inside dom0: each takes a second from who is looked at


@dataclass(frozen=True, slots=True)
class Living:
    """A guest that runs."""

    guest: Guest
    host: Machine
    domid: int
    uuid: str
    console: Console


class Rig(Closing):
    """Ends all that it started; what it does not find again, `daemons.clear` does."""

    def __init__(self, a: Machine, b: Machine) -> None:
        self.a, self.b = a, b
        self._open = ExitStack()

    def close(self) -> None:
        self._open.close()

    def console(self, host: Machine, name: str) -> Console:
        return self._open.enter_context(Console(host, name))

    def follow(self, daemon: Daemon) -> Follower:
        return self._open.enter_context(daemon.follow())

    def make_volumes(self, guest: Guest | None = None) -> None:
        """Make the volumes of a guest with a disk of its own, on both hosts. On host a there is something beyond what
        the guest writes to.
        """
        self.make_replica_volumes(guest)
        self.a.ssh(_EMPTY_STORE)
        rest = f"bs=1M seek={STORED_TO} count={STORE_SIZE - STORED_TO}"
        self.a.ssh(f"dd if=/dev/urandom of={STORE} {rest} conv=notrunc,fsync status=none")
        if guest and guest.hvm:
            put_boot_disk(self.a, guest)

    def make_replica_volumes(self, guest: Guest | None = None) -> None:
        """Make them on host b alone. It gets an HVM guest's boot disk, too, so that little of it has to be copied."""
        self.b.ssh(_EMPTY_STORE)
        if guest and guest.hvm:
            put_boot_disk(self.b, guest)
            self.assign(STORE_UUID, STORE, BOOT, discard=True)
        else:
            self.assign(STORE_UUID, STORE)

    def assign(self, uuid: str, *volumes: str, discard: bool = False) -> None:
        """Let the secondary on host b write to these volumes. `discard`: also if they are not blank."""
        self.b.ssh(f"checkpointd disk assign {uuid} {shlex.join(volumes)}", timeout=CHECK_LIMIT)
        if discard:
            self.b.ssh(f"checkpointd discard {uuid}", timeout=CHECK_LIMIT)

    def mend_b(self) -> None:
        """Switch host b on after it was lost, as it was when it was kept, and let it stand by for host a."""
        machine.boot(self.b.place, {self.b.name: SUITES[machine.suite_of(self.b)]}, print, kept=True)
        daemons.exchange_keys(self.a, self.b)

    def configure(self, guest: Guest, host: Machine) -> str:
        """The path of the guest's configuration on `host`, for xl."""
        path = f"/root/{guest.name}.test.cfg"
        host.ssh(f"printf %s {shlex.quote(guest.config())} > {path}")
        return path

    def create(self, guest: Guest, *, ticks: int = 2, host: Machine | None = None) -> Living:
        """Runs on `host`, by default host a, and has checked its memory `ticks` times."""
        host = host or self.a
        host.ssh(f"xl create -q {self.configure(guest, host)}")
        console = self.console(host, guest.name)
        console.wait_ticks(ticks, FIRMWARE_LIMIT if guest.hvm else TICK_LIMIT)
        return self.living(host, guest, console)

    def living(self, host: Machine, guest: Guest, console: Console) -> Living:
        """The guest as it lives on that host now: a reboot gives it another domid."""
        domid = int(host.ssh(f"xl domid {guest.name}").out)
        return Living(guest, host, domid, self.uuid(host, guest.name), console)

    def reboot(self, living: Living) -> Living:
        """`xl reboot`; the guest as it has come up, under another domid."""
        living.host.ssh(f"xl reboot {living.domid}")
        name = shlex.quote(living.guest.name)
        come = f"until id=$(xl domid {name} 2>/dev/null) && [ $id != {living.domid} ]; do sleep 5; done"
        living.host.ssh(f"timeout {FOLLOWED} sh -c {shlex.quote(come)}", timeout=FOLLOWED + 60)
        return self.living(living.host, living.guest, living.console)

    def uuid(self, host: Machine, name: str) -> str:
        return host.ssh(f"xl list -v {shlex.quote(name)}").out.splitlines()[1].split()[6]

    def secondary(
        self, *words: str, environment: Mapping[str, str] | None = None, name: str = "secondary", fence: bool = True
    ) -> Daemon:
        """Start a secondary on host b, with the lab's fence."""
        return daemons.start(
            self.b,
            name,
            "secondary",
            "--listen",
            self.b.address,
            "--peer-timeout",
            SILENCE,
            "--engine-restart-timeout",
            SILENCE,
            "--fence-timeout",
            "60s",
            "--receive-buffer",
            EPOCH_MEMORY,
            "--allow-guest-settings",  # what lab.guests uses for consoles and for disks that are not replicated
            "serial=file:/var/log/xen/console/* disk=* device_model_args=*",
            *(["--fence-command", "lab-fence"] if fence else []),
            *words,
            environment=environment,
        )

    def primary(
        self,
        living: Living,
        *words: str,
        interval: str = "500ms",
        environment: Mapping[str, str] | None = None,
        name: str = "primary",
    ) -> Daemon:
        patient = {f"CHECKPOINTD_{name.upper().replace('-', '_')}": value for name, value in PATIENT.items()}
        return daemons.start(
            self.a,
            name,
            "primary",
            "--domid",
            str(living.domid),
            "--secondary",
            self.b.address,
            "--interval",
            interval,
            *words,
            environment={**patient, **(environment or {})},
        )

    def check(self, living: Living) -> None:
        """`checkpointd check` between the two hosts refuses nothing."""
        command = f"checkpointd check --domid {living.domid} --secondary {self.b.address}"
        result = self.a.ssh(command, timeout=CHECK_LIMIT, check=False)
        assert result.code == 0, f"{result.out}{result.err}"

    def protected(
        self, living: Living, daemon: Daemon, *, epochs: int = 3, limit: float = PROTECT_LIMIT
    ) -> dict[str, Any]:
        """Wait until it protects and has had epoch `epochs` acked; return its status. LabError if its daemon ends."""
        # Asked inside dom0, by one process: in software emulation a new one for each look would cost seconds.
        script = _WAIT_PROTECTED.format(epochs=epochs, limit=limit, every=STATUS_EVERY, pid=daemon.pid)
        result = self.a.ssh(f"{VENV}/bin/python -c {shlex.quote(script)}", timeout=limit + 120, check=False)
        if result.code:
            raise LabError(f"not protected: {result.out}{result.err}\n{daemon.said()[-4000:]}")
        document: dict[str, Any] = json.loads(result.out)
        return document

    def warm(self) -> None:
        """Returns once xl on host b has applied an epoch: from then on there is a domain, whatever happens."""
        deadline = time.monotonic() + PROTECT_LIMIT
        while self.domain(self.b, "secondary")["warm"]["applied_epoch"] is None:
            assert time.monotonic() < deadline, "xl has taken in nothing"
            time.sleep(STATUS_EVERY)

    def kill_in_a_pause(self, living: Living, engine: Daemon) -> float:
        """SIGKILL to the primary while the guest is suspended for it, or about to be. Gives s that it stood still from
        then on.
        """
        script = _KILL_IN_A_PAUSE.format(domid=living.domid, pid=engine.pid)
        return float(self.a.ssh(f"{VENV}/bin/python -c {shlex.quote(script)}", timeout=CHECK_LIMIT).out)

    def watcher(self, living: Living) -> int:
        """Pid of the process that looks after the guest when its engine dies."""
        return int(self.a.ssh(_WATCHER.format(domid=living.domid)).out)

    def tell_when_it_runs(self, host: Machine) -> bytes:
        """Have the host send a frame to its bridge `guests` once its only guest runs; return a word of that frame."""
        script = _TELL_WHEN_IT_RUNS.format(word=_RUNS)
        host.ssh(
            f"rm -f /run/tells; setsid {VENV}/bin/python -c {shlex.quote(script)} >/dev/null 2>&1 </dev/null &"
            " until [ -e /run/tells ]; do sleep 0.2; done",
            timeout=CHECK_LIMIT,
        )
        return _RUNS

    def answers(self, host: Machine) -> bool:
        """Does the guest with a network that runs there answer a datagram of its dom0?"""
        return host.ssh(f'python3 -c "{_ASK}"', timeout=120).out.startswith("tick ")

    def runs_on_a(self, living: Living) -> None:
        """Wait until the guest ticks several times from now on: a single tick may come from a buffer."""
        living.console.wait_ticks(3, after=time.monotonic())
        assert "s" not in self.state(self.a, living.guest.name), "suspended"

    def not_started_on_b(self, living: Living) -> str:
        """Nothing of that name ticks on host b for NEVER seconds, and what is there at the end is paused. What that is:
        "paused", or "nothing".
        """
        there = self.console(self.b, living.guest.name)
        try:
            there.wait(lambda _: bool(there.ticks), NEVER, "a tick")
        except LabError:
            pass
        else:
            raise AssertionError(f"it runs on host b:\n{there.text}")
        found = ""
        for name in (living.guest.name, f"{living.guest.name}--incoming"):
            state = self.state(self.b, name)
            assert not state or "p" in state, f"{name} on host b is {state}"
            found = found or state
        return "paused" if found else "nothing"

    def domain(self, host: Machine, role: str) -> dict[str, Any]:
        """The only domain in the status of the only daemon of this role on `host`."""
        (daemon,) = (d for d in daemons.status(host)["daemons"] if d["role"] == role)
        (domain,) = daemon["domains"]
        return dict(domain)

    def state(self, host: Machine, name: str) -> str:
        """xl's letters, such as "-b----"; "" if there is no such domain."""
        listed = self._listed(host, name)
        return listed[4] if listed else ""

    def memory(self, host: Machine, name: str) -> int:
        """MiB that a domain has."""
        return int(self._listed(host, name)[2])

    @staticmethod
    def _listed(host: Machine, name: str) -> list[str]:
        """Columns of `xl list`; none if there is no such domain."""
        lines = host.ssh(f"xl list {shlex.quote(name)} 2>/dev/null", check=False).out.splitlines()
        return lines[1].split() if len(lines) > 1 else []


_EMPTY_STORE = f"rm -f {STORE} && truncate -s {STORE_SIZE}M {STORE}"
# From dom0, whose bridge the guest is on.
_ASK = (
    "import socket; s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.settimeout(60);"
    f"s.connect(('{ADDRESS}', {ECHO_PORT})); s.send(b'hello'); print(s.recv(2000).decode())"
)
_WATCHER = 'python3 -c \'import json; print(json.load(open("/run/checkpointd/xen/{domid}.json"))["supervisor_pid"])\''
# An order to suspend is written to the node, or the guest that obeys it takes it away; the first word is of the watch
# itself. The watcher puts the engine's state away once the guest runs, and will not suspend for it any more.
_KILL_IN_A_PAUSE = """
import os, pathlib, select, signal, time
from checkpointd.hypervisor.xen.lib import Store, open_libs
from checkpointd.hypervisor.xen.recovery.cleanup import XenDomainOps
node, state = "/local/domain/{domid}/control/shutdown", pathlib.Path("/run/checkpointd/xen/{domid}.json")
ops, store = XenDomainOps(), Store(open_libs())
store.watch(node, "asked")
told = select.poll()
told.register(store.fileno(), select.POLLIN)
words = 0
while words < 2:
    told.poll()
    words += len(store.fired())
os.kill({pid}, signal.SIGKILL)
last, still = time.monotonic(), 0.0
while (suspended := ops.query({domid}).suspended) or state.exists():
    time.sleep(0.01)
    now = time.monotonic()
    still += suspended * (now - last)
    last = now
print(still)
"""
_RUNS = b"the guest runs"
_TELL_WHEN_IT_RUNS = """
import pathlib, socket, time
from checkpointd.hypervisor.xen.lib import ffi, lib, open_libs
libs, info = open_libs(), ffi.new("struct xen_dominfo *")
pathlib.Path("/run/tells").touch()
while lib.xen_domain_next(libs, 1, info) or info.flags & lib.XEN_STATE_PAUSED:
    time.sleep(0.05)
with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as card:
    card.bind(("guests", 0))
    card.send(bytes([255] * 6 + [2, 0, 0, 0, 0, 1, 0x88, 0xb5]) + {word})
"""
_WAIT_PROTECTED = """
import json, os, pathlib, sys, time
from checkpointd.daemon import registry
from checkpointd.daemon.control import ask
from checkpointd.util.errors import CheckpointdError
deadline = time.monotonic() + {limit}
said = None
while time.monotonic() < deadline:
    if not os.path.exists("/proc/{pid}"):
        sys.exit("the daemon has ended")
    try:
        for entry in registry.running(pathlib.Path("/run/checkpointd")):
            if entry.pid == {pid}:
                said = ask(entry, "status")
                if said["state"] == "protected" and (said["acked_epoch"] or 0) >= {epochs}:
                    print(json.dumps(said))
                    sys.exit(0)
    except CheckpointdError as error:  # busy
        said = error
    time.sleep({every})
sys.exit(f"after {limit} s: {{said}}")
"""
