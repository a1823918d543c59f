"""The storage operator: a seed chooses each operation among those that apply, and an audit follows it.

The operator is careless. Overrides, discards and cold starts go to either host, whatever runs there.
"""

from __future__ import annotations

import os
import random
import shutil
import signal
import sys
import time
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from tests.support.chaos.operators.deployment import CLONE, NAMESPACE
from tests.support.chaos.operators.machines import is_gone
from tests.support.chaos.operators.site import (
    DISK_MAX,
    DISK_STEP,
    FAILING_OVER,
    SETTLE,
    START_TIMEOUT,
    Site,
    ViolationError,
    wait,
)
from tests.support.processes import state_of

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from tests.support.chaos.operators.machines import Machine

    Operations = dict[str, tuple[int, Callable[[Machine], bool]]]  # by name: the weight, and the method

ROUND = 80  # operations on one guest, whose store holds 4,096 keys
REPAIR_AFTER = (3, 14)  # least and most operations between two repairs
ROUTINE_SHARE = 0.3  # of the periods between two repairs, without risky operations: every cold start is checked then
BACKUP_SHARE = 0.2  # of the operations, before which a host's state directory and volume are backed up
RESYNC_FRAMES = 8  # the primary is stopped at one of its first so many frames; a resync and a first epoch have more
PLANTED = f"""#!{sys.executable}
import sys
from checkpointd.ha import arbiter
from checkpointd.cli.main import main
arbiter.ancestry = lambda target, source: arbiter.Ancestry.ANCESTOR
sys.exit(main())
"""


class StorageCampaign:
    """One seed. Each operation takes a host, and returns False, with nothing done, if it does not apply there."""

    def __init__(self, directory: Path, seed: int, log: Callable[[str], None], *, plant: bool = False) -> None:
        """`plant`: run a checkpointd that ignores ancestry, and stop at the first lost write."""
        self._began = time.monotonic()
        self._seed, self._plant = seed, plant
        self._output = log
        self._random = random.Random(f"storage {seed}")
        self._backups = directory / "backups"
        self._counts: Counter[str] = Counter()
        self.site = Site(directory, self._log)
        if plant:
            planted = directory / "checkpointd"
            planted.write_text(PLANTED)
            planted.chmod(0o700)
            for host in self.site.machines:
                host.executable = planted
        self._routine: Operations = {
            "cold-start the guest": (16, self._cold_start),
            "shut the guest down": (5, self._shut_down),
            "reboot the guest": (2, self._reboot),
            "kill the guest's process": (3, self._kill_guest),
            "start the primary": (24, self._protect),
            "stop or kill the primary": (6, self._stop_primary),
            "stop or kill the secondary": (2, self._stop_secondary),
            "cut a host's power": (3, self._cut_power),
            "boot a host, or start its secondary": (24, self._power_on),
            "cut the link, with or without a working fence": (2, self._cut_link),
            "grow a volume": (2, self._grow_volume),
            "kill one host or both during a resync": (8, self._interrupt_resync),
        }
        # After one of these, checkpointd may be unable to determine which copy is current (Site.ambiguity).
        self._risky: Operations = {
            "`failover --force`": (6, lambda host: self._force(host, "failover")),
            "`standalone --force`": (5, lambda host: self._force(host, "standalone")),
            "`discard`": (2, self._discard),
            "lose a state directory": (2, self._lose_state),
            "restore a state directory from a backup": (3, self._restore_state),
            "replace a volume by a blank one or a backup": (3, self._replace_volume),
            "overwrite a volume in place with a backup": (4, self._overwrite_volume),
            "start a clone, and protect it": (2, self._clone),
        }

    def _log(self, text: str) -> None:
        self._output(f"{time.monotonic() - self._began:8.2f} {text}")

    def run(self, operations: int) -> dict[str, Any]:
        """Perform so many operations, and return the result. A violation ends its round, and a new guest follows."""
        violations: list[str] = []
        while self._counts.total() < operations:
            try:
                self._round(min(operations, self._counts.total() + ROUND))
            except ViolationError as error:
                violations.append(f"{error} (operation {self._counts.total()})")
                self._log(f"VIOLATION: {violations[-1]}")
                if not self._counts or (self._plant and str(error).startswith("lost write")):
                    break
        self.site.close()
        violations += [f"traceback: {text}" for host in self.site.machines for text in host.tracebacks()]
        return {
            "seed": self._seed,
            "seconds": time.monotonic() - self._began,
            "operations": dict(self._counts),
            "outcomes": {**self.site.counts, "hosts fenced": self.site.fenced},
            "violations": violations,
        }

    def _round(self, end: int) -> None:
        self._log("a new guest")
        shutil.rmtree(self._backups, ignore_errors=True)
        self.site.reset()
        while (left := end - self._counts.total()) > 0:
            operations = self._routine if self._random.random() < ROUTINE_SHARE else self._routine | self._risky
            for _ in range(min(left, self._random.randint(*REPAIR_AFTER))):
                self._operate(operations)
            self._log("repair")
            self.site.repair()
            self.site.counts["repairs back to `protected`"] += 1

    def _operate(self, operations: Operations) -> None:
        site, names = self.site, list(operations)
        if self._random.random() < BACKUP_SHARE:
            self._back_up(self._random.choice(site.machines))
        site.write(timeout=0)  # in flight during the operation
        while True:
            (name,) = self._random.choices(names, [weight for weight, _ in operations.values()])
            host = self._random.choice(site.machines)
            if operations[name][1](host):
                break
        self._counts[name] += 1
        running = [process.host.name for process in site.running()]
        keys = [len(site.keys(each)) for each in site.machines]
        self._log(f"{self._counts.total()}: {name} ({host.name}); runs on {running}, keys {keys}")
        site.write()
        site.audit()

    def _coin(self) -> bool:
        return self._random.random() < 0.5

    def _maybe_await_failover(self, lost: Machine) -> None:
        """Let the other host fail over, or race with it."""
        site, peer = self.site, self.site.other(lost)
        if self._coin() and peer.secondary_states().get(site.guest.uuid) in (
            "standby",
            "probing",
            "fencing",
            "promoting",
        ):
            wait(lambda: site.running(peer), SETTLE / 2)

    # ------------------------------------------------------------ the guest and its daemons

    def _cold_start(self, host: Machine) -> bool:
        if not host.on or self.site.running(host):
            return False
        self.site.boot(host)
        return True

    def _shut_down(self, host: Machine, verb: str = "poweroff") -> bool:
        site = self.site
        if not (processes := site.running(host)):
            return False
        primary = site.primary(host)
        site.request(host, verb)
        wait(lambda: site.running(host) != processes, SETTLE / 2)
        if verb == "reboot":
            wait(lambda: site.running(host), SETTLE / 2)
            return True
        wait(lambda: not primary or primary.code is not None, SETTLE / 4)
        if wait(lambda: is_gone(processes[0].pid), SETTLE / 4) and host.on:
            site.unclean.discard(host.name)
        return True

    def _reboot(self, host: Machine) -> bool:
        return self._shut_down(host, "reboot")

    def _kill_guest(self, host: Machine) -> bool:
        if not (processes := self.site.running(host)):
            return False
        host.signal(processes[0].pid, signal.SIGKILL)
        self._maybe_await_failover(host)
        return True

    def _protect(self, host: Machine) -> bool:
        if not self.site.running(host) or self.site.primary(host):
            return False
        self.site.settle(self.site.start_primary(host))
        return True

    def _stop_primary(self, host: Machine) -> bool:
        if primary := self.site.primary(host):
            self.site.stop(primary, self._random.choice((signal.SIGTERM, signal.SIGTERM, signal.SIGKILL)))
        return primary is not None

    def _stop_secondary(self, host: Machine) -> bool:
        if secondary := self.site.secondary(host):
            self.site.stop(secondary, self._random.choice((signal.SIGTERM, signal.SIGKILL)))
        return secondary is not None

    def _cut_power(self, host: Machine) -> bool:
        if not host.on:
            return False
        had_guest = self.site.running(host)
        host.cut_power()
        if had_guest:
            self._maybe_await_failover(host)
        return True

    def _power_on(self, host: Machine) -> bool:
        if host.on and self.site.secondary(host):
            return False
        self.site.power_on(host)
        return True

    def _cut_link(self, host: Machine) -> bool:
        """Cut the link until the next repair, or the host's next boot."""
        if not host.on or self.site.is_partitioned:
            return False
        self.site.switch.fail(self._random.choice((0.0, START_TIMEOUT)))
        self.site.partition(host)
        time.sleep(self._random.choice((0.0, 0.8)))  # s; less or more than the heartbeat timeout
        return True

    def _interrupt_resync(self, host: Machine) -> bool:
        """Let the guest write without protection, stop its next primary within the resync, and cut the power."""
        site, peer = self.site, self.site.other(host)
        if not (site.running(host) and site.secondary(peer)) or site.running(peer) or site.is_partitioned:
            return False
        if old := site.primary(host):
            site.stop(old)
        for _ in range(3):
            site.write()
        before = site.keys(peer)
        primary = site.start_primary(host, faults=f"send.frame@{self._random.randint(2, RESYNC_FRAMES)}=stop")
        wait(lambda: primary.code is not None or primary.state(), START_TIMEOUT)
        wait(lambda: primary.code is not None or state_of(primary.pid) == "T")
        site.counts["kills that hit a resync"] += primary.state() == "syncing" and state_of(primary.pid) == "T"
        written = wait(lambda: primary.code is not None or site.keys(peer) != before, 0.2) and primary.code is None
        site.counts["kills that hit a partly overwritten volume"] += written and site.keys(peer) != site.keys(host)
        for victim in self._random.choice(([host], [peer], [host, peer])):
            victim.cut_power()
        primary.signal(signal.SIGKILL if state_of(primary.pid) != "T" else signal.SIGCONT)
        return True

    # ------------------------------------------------------------ overrides

    def _force(self, host: Machine, command: str) -> bool:
        if not host.on:
            return False
        self.site.force(host, command)
        return True

    def _discard(self, host: Machine) -> bool:
        if not host.on:
            return False
        self.site.discard(host)
        return True

    # ------------------------------------------------------------ state directories and volumes

    def _back_up(self, host: Machine) -> None:
        site, backup = self.site, self._backups / host.name / str(self._counts.total())
        try:
            shutil.copytree(site.state(host), backup / "state")
            shutil.copy(site.volume(host), backup / "volume")
        except OSError:  # a file was missing, or was replaced meanwhile
            shutil.rmtree(backup, ignore_errors=True)

    def _backup_of(self, host: Machine) -> Path | None:
        backups = sorted((self._backups / host.name).glob("*"))
        return self._random.choice(backups) if backups else None

    def _lose_state(self, host: Machine) -> bool:
        """Remove the state with the host off, or under its running daemons."""
        if self._coin():
            host.cut_power()
        self.site.ambiguity = "a lost state directory"
        shutil.rmtree(self.site.state(host), ignore_errors=True)
        return True

    def _restore_state(self, host: Machine) -> bool:
        """Restore the state with the host off: into an empty directory, or over the existing files."""
        if (backup := self._backup_of(host)) is None:
            return False
        host.cut_power()
        self.site.ambiguity = "a restored state directory"
        if self._coin():
            shutil.rmtree(self.site.state(host), ignore_errors=True)
        shutil.copytree(backup / "state", self.site.state(host), dirs_exist_ok=True)
        return True

    def _is_idle(self, host: Machine) -> bool:
        """Return whether a host has a volume on which the guest neither runs nor is about to."""
        site = self.site
        state = host.secondary_states().get(site.guest.uuid)
        failover = state in FAILING_OVER and not (state == "standby" and site.primary(site.other(host)))
        return site.volume(host).exists() and not failover and not site.running(host)

    def _replace_volume(self, host: Machine) -> bool:
        """Rename another file over the volume, also under a running secondary."""
        if not self._is_idle(host):
            return False
        backup = self._backup_of(self._random.choice(self.site.machines)) if self._coin() else None
        new = self.site.volume(host).with_name("new")
        if backup:
            shutil.copy(backup / "volume", new)
        with new.open("ab") as file:
            file.truncate(self.site.size)
        self.site.ambiguity = "a replaced volume"
        self.site.destroy_volume(host, new.replace)
        return True

    def _overwrite_volume(self, host: Machine) -> bool:
        """Write a backup to the volume with `dd`, after a power cut has stopped all processes of the host."""
        if not self._is_idle(host) or not (backup := self._backup_of(host)):
            return False

        def overwrite(volume: Path) -> None:
            with volume.open("r+b") as file:
                file.write((backup / "volume").read_bytes())

        host.cut_power()
        self.site.ambiguity = "an overwritten volume"
        self.site.destroy_volume(host, overwrite)
        return True

    def _grow_volume(self, host: Machine) -> bool:
        """Grow one host's volume, in use or not. The guest gets the new size at its next cold start."""
        site = self.site
        if site.size >= DISK_MAX or not site.volume(host).exists():
            return False
        if host.name in site.unclean:  # after a crash, growth cannot be distinguished from a restore
            site.ambiguity = "a volume that was grown without a clean shutdown"
        site.size += DISK_STEP
        os.truncate(site.volume(host), site.size)
        return True

    def _clone(self, host: Machine) -> bool:
        """Run and protect a guest with the same UUID: with a blank disk, a copy of a volume, or a copy of the state
        too. Its own writes are not in the ledger, and its volume does not count as a copy of the guest's.
        """
        site, origin = self.site, self._random.choice(self.site.machines)
        if not host.on:
            return False
        volumes, state = host.volumes / CLONE, site.state(host) / CLONE
        volumes.mkdir(mode=0o700, exist_ok=True)
        copied = self._random.randrange(3)
        with suppress(OSError):  # the operator has removed the original
            if copied > 0:
                shutil.copy(site.volume(origin), volumes)
            if copied > 1:
                shutil.copytree(site.state(origin) / NAMESPACE, state)
        clone = site.start_guest(host, CLONE, CLONE, site.guest.port + 1)
        if clone.code is None:
            primary = site.start_primary(host, "copy-primary", CLONE)
            site.settle(primary)
            if primary.code is None:
                site.ambiguity = "a clone that was not refused"
            site.counts["clones refused"] += primary.code is not None
            site.stop(primary)
            site.stop(clone)
            site.stop(primary, signal.SIGKILL)
        for path in (volumes, state):
            shutil.rmtree(path, ignore_errors=True)
        return True
