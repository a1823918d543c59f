"""The storage operator: a seed chooses each operation among those that apply, and an audit follows it.

The operator is careless. Overrides, discards and cold starts go to either host, whatever runs there. This module
has the faults, and commands.py the commands.
"""

from __future__ import annotations

import datetime as dt
import filecmp
import math
import os
import random
import re
import shutil
import signal
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any

from checkpointd.util import failpoints
from tests.support.chaos.operators import instrumentation
from tests.support.chaos.operators.cluster_site import ClusterSite
from tests.support.chaos.operators.commands import COMMANDS, Command, Risk
from tests.support.chaos.operators.deployment import CLONE, NAMESPACE
from tests.support.chaos.operators.forms import forms_in
from tests.support.chaos.operators.pair_site import PairSite
from tests.support.chaos.operators.site import (
    DISK_MAX,
    DISK_STEP,
    PRIMARY,
    PROMOTING,
    SECONDARY,
    SECONDARY_VM,
    SETTLE,
    START_TIMEOUT,
    WITH_REPLICA,
    Interruption,
    ViolationError,
    files_in,
    keys_of,
    restore,
    wait,
)
from tests.support.harness.processes import send_signal, state_of
from tests.support.oracles.volumes import Blocks, blocks_in, write_blocks
from tests.support.rigs.fork_server import forking
from tests.support.rigs.machines import Machine, is_gone

if TYPE_CHECKING:
    Operations = dict[str, tuple[int, Callable[[Machine], bool]]]  # by name: the weight, and the method

CONFIGURATIONS = ("pair-remus", "pair-colo", "cluster-remus", "cluster-colo")
ROUND = 42  # operations on one guest, whose store holds 4,096 keys
ROUTINE = 8  # the first operations of a round include no risky one, so that no repair may need an override
REPAIR_AFTER = (2, 7)  # least and most operations between two repairs
BACKUP_SHARE = 0.2  # of the operations, before which a host's state directory and volume are backed up
GUEST_FILE_WEIGHT = 6  # how much more often a state file of the guest is chosen than a lock or one of the host
RESYNC_FRAMES = 8  # the primary is stopped at one of its first so many frames; a resync and a first epoch have more
INTERRUPTED_SHARE = 0.25  # of the commands outside a sequence, which are killed or time out
INTERRUPT_WITHIN = 0.5  # s; most commands make their change earlier, and then wait for its effect
DUE_WEIGHT = 40  # of a command that this run has yet to draw
ATTEMPTS = 3  # a command stays due until it has succeeded, or was drawn so often
SEQUENCE_SHARE = 0.6  # of the periods between two repairs, which follow one of SEQUENCES
# Each lets the older copy run, or leaves one copy with the newest writes, which independent choices rarely do. A step
# is a pattern of operations, and their host: the guest's owner at the start, or its peer. A step that does not apply is
# skipped. A sequence is used only in the configurations that have an operation for each step.
OWNER, PEER = 0, 1
_BOOT, _OFF, _RESTORE = "`guest --disk", "guest down$", "restore a volume|unused volume"
_FORCE_PEER = (("`failover", PEER), (_BOOT, PEER))
_RESTORE_STOPPED = (("`stop", OWNER), ("restore a volume", OWNER), ("boot a host", OWNER))
_MOVE_WITHOUT_DISK = (  # to a host whose volume is stale
    *(("`drain HOST", PEER), ("`stop", OWNER), ("`undrain", PEER)),
    *(("--disk none", OWNER), ("`start", OWNER), ("`switchover", OWNER)),
)
SEQUENCES = {
    "force-after-shutdown-in-resync": (("down during a resync", OWNER), *_FORCE_PEER),
    "force-after-resync": (("during a resync", OWNER), ("state file", PEER), ("boot a host", PEER), *_FORCE_PEER),
    "replace-under-guest": (
        ("under the guest", OWNER),
        ("kill the primary", OWNER),
        ("`primary`|`agent", OWNER),
        (_OFF, OWNER),
    ),
    "replace-under-secondary": (("under the secondary", PEER), ("power|both VMs", OWNER), *_FORCE_PEER),
    "restore-after-crash": (("kill the primary", OWNER), ("restore a volume", OWNER)),
    "site-failure": (("site of a protected guest", OWNER),),
    "restore-owner": (("the owner's volume", OWNER),),
    "restore-former-owner": (("the former owner's volume", OWNER),),
    "restore-standby": (("the standby's volume", OWNER),),
    "restore-and-lose-state": ((_OFF, OWNER), (_RESTORE, OWNER), ("delete a state file", OWNER)),
    "restore-and-change-states": (
        (f"{_OFF}|kill the primary", OWNER),
        (_RESTORE, OWNER),
        ("state file", OWNER),
        ("state file", PEER),
    ),
    "force-and-lose-state": (("power|both VMs", OWNER), *_FORCE_PEER, (_OFF, PEER), ("a state", PEER)),
    "lose-state-and-force": (
        *(("kill the primary|both VMs", OWNER), ("power", OWNER), ("a state", PEER), ("boot a host", PEER)),
        *_FORCE_PEER,
    ),
    "restore-and-force": ((_OFF, OWNER), (_RESTORE, PEER), ("state file", PEER), ("boot a host", PEER), *_FORCE_PEER),
    "purge-after-restore": (*_RESTORE_STOPPED, ("`start", OWNER), ("--purge", OWNER)),
    "purge-in-split-brain": (
        *_RESTORE_STOPPED,
        ("`disk accept GUEST --yes", OWNER),
        ("`start", OWNER),
        ("--purge", OWNER),
    ),
    "fail-to-replace-disk": (
        *_MOVE_WITHOUT_DISK,
        *(("`disk accept.*--disk", PEER), ("`discard", OWNER), ("read-only", PEER), ("--disk SIZE --restart`", PEER)),
    ),
    "add-disk-on-stale-host": (
        *(("`switchover", OWNER), (_OFF, PEER), ("`guest`", PEER), ("`primary`", PEER), ("`switchover", PEER)),
        *(("`primary`", OWNER), (_OFF, OWNER), (_BOOT, OWNER)),
    ),
    "accept-stale-disk": (
        *_MOVE_WITHOUT_DISK,
        *(("`disk accept.*--disk", PEER), ("--disk SIZE --restart`", PEER), ("--purge", PEER)),
    ),
    "save": (("kill the primary", OWNER), ("--pause", OWNER), ("`guest resume", OWNER), ("--destroy", OWNER)),
    "leave-without-etcd": (("cut the link", OWNER), ("`cluster leave", OWNER)),
    "remove-standby": (("`drain HOST", PEER), ("`cluster remove", OWNER), ("power", OWNER), *_FORCE_PEER),
}


def _steps(sequence: str, operations: Operations) -> list[tuple[Operations, int]]:
    """Return the choices and the role for each step of a sequence; none if a step has no choice."""
    steps = [
        ({name: each for name, each in operations.items() if re.search(pattern, name)}, role)
        for pattern, role in SEQUENCES[sequence]
    ]
    return steps if all(choices for choices, _ in steps) else []


@dataclass(frozen=True, slots=True)
class Tally:
    """The operations of several processes, with one byte for each in a file."""

    path: Path
    goal: int

    def add(self) -> None:
        with self.path.open("ab") as file:
            file.write(b".")

    def share(self) -> float:
        return self.path.stat().st_size / self.goal


class StorageCampaign:
    """One seed. Each operation takes a host, and returns False, with nothing done, if it does not apply there."""

    def __init__(
        self, directory: Path, configuration: str, seed: int, log: Callable[[str], None], *, plant: bool = False
    ) -> None:
        """`configuration`: one of CONFIGURATIONS. `plant`: permit every overwrite, and stop at the first lost write."""
        self._began = time.monotonic()
        self._configuration, self._seed, self._plant = configuration, seed, plant
        self._output = log
        self._random = random.Random(f"storage {configuration} {seed}")
        self._backups = directory / "backups"
        self._counts: Counter[str] = Counter()
        setup = [instrumentation.prepare, *[instrumentation.plant_bug] * plant]
        self._forks = ExitStack()
        self._forks.enter_context(forking(instrumentation.CONSTANTS, setup))
        kind, mode = configuration.split("-")
        self.site = site = (PairSite if kind == "pair" else ClusterSite)(directory, self._log, mode)
        self._routine: Operations = {
            "shut the guest down": (6, self._shut_down),
            "reboot the guest": (4, self._reboot),
            "kill the guest's process": (4, self._kill_guest),
            "stop or kill the primary": (6, partial(self._stop, PRIMARY)),
            "stop or kill the secondary": (2, partial(self._stop, SECONDARY)),
            "cut a host's power": (4, self._cut_power),
            "fail the site, in any state": (2, self._fail_site),
            "fail the site of a protected guest": (20, self._fail_protected_site),
            "roll the owner's volume back after a site failure": (10, self._restore_owner),
            "roll the former owner's volume back after a failover": (10, self._restore_former_owner),
            "roll the standby's volume back after its crash": (10, self._restore_standby),
            "boot a host, or start its services": (50, site.power_on),
            "cut the link, with or without a working fence": (1, self._cut_link),
            "kill one host or both during a resync": (6, self._interrupt_resync),
            "shut the guest down during a resync": (8, self._shut_down_in_resync),
        }
        # After one of these, checkpointd may be unable to determine which copy is current (Site.ambiguity).
        self._risky: Operations = {
            "make a volume read-only": (2, site.make_read_only),
            "lose a state directory": (1, self._lose_state),
            "restore a state directory from a backup": (2, self._restore_state),
            "delete a state file": (7, self._delete_file),
            "roll a state file back in place": (5, partial(self._roll_back_file, in_place=True)),
            "roll a state file back by replacement": (4, partial(self._roll_back_file, in_place=False)),
            "replace the volume under the guest": (7, partial(self._replace_volume, "guest")),
            "replace the volume under the secondary": (9, partial(self._replace_volume, "secondary")),
            "replace an unused volume": (2, partial(self._replace_volume, "")),
            "restore a volume in place": (4, self._overwrite_volume),
        }
        if mode == "colo":
            self._routine["lose both VMs"] = (20, self._lose_both_vms)
        if isinstance(site, PairSite):
            self._routine["grow a volume"] = (1, self._grow_volume)
            self._risky["start a clone, and protect it"] = (1, partial(self._clone, site))
        for command in COMMANDS[kind]:
            table = self._routine if command.risk in (Risk.NONE, Risk.CONSENT) else self._risky
            table[command.name] = (command.weight, partial(self._run_command, command))
        self._sequences = [name for name in SEQUENCES if _steps(name, self._routine | self._risky)]
        # The two modes of a seed divide the commands and the sequences between them.
        names = [*(command.name for command in COMMANDS[kind]), *self._sequences]
        self._due = set(names[(seed + (mode == "colo")) % 2 :: 2])
        self._may_interrupt = False
        self._seconds = math.inf
        self._tally: Tally | None = None

    def _log(self, text: str) -> None:
        self._output(f"{dt.datetime.now(dt.UTC).time().isoformat('milliseconds')} {text}")

    def run(self, seconds: float, sequence: str | None = None, tally: Tally | None = None) -> dict[str, Any]:
        """Perform operations for that time, or until `tally` is complete, and return the result. The second half
        prefers what was not drawn yet. `sequence`: perform only this one. A violation ends its round, and a new guest
        follows.
        """
        self._seconds, self._tally = seconds, tally
        violations: list[str] = []
        if sequence:
            self._due.clear()
        while self._progress < 1:
            done = self._counts.total()
            try:
                self._round(sequence)
            except ViolationError as error:
                violations.append(f"{error} (operation {self._counts.total()})")
                self._log(f"VIOLATION: {violations[-1]}")
                # The planted bug also causes other violations, even in the first operation of a round.
                if str(error).startswith("lost write") if self._plant else self._counts.total() == done:
                    break
        started = [each for host in self.site.machines for each in host.history]
        succeeded = [each for each in started if each.code == 0 or each.is_ready()]
        self.site.close()
        self._forks.close()
        violations += [f"traceback: {text}" for host in self.site.machines for text in host.tracebacks()]
        return {
            "configuration": self._configuration,
            "seed": self._seed,
            "operations": dict(self._counts),
            "started": sorted({form for each in started for form in forms_in(each.arguments)}),
            "succeeded": sorted({form for each in succeeded for form in forms_in(each.arguments)}),
            "not drawn": sorted(self._due - self._counts.keys()),
            "outcomes": {**self.site.counts, "hosts fenced": self.site.fenced},
            "violations": violations,
        }

    @property
    def _progress(self) -> float:
        """The completed share of the run."""
        return max((time.monotonic() - self._began) / self._seconds, self._tally.share() if self._tally else 0)

    def _round(self, sequence: str | None) -> None:
        self._log("a new guest")
        shutil.rmtree(self._backups, ignore_errors=True)
        self.site.reset()
        first = self._counts.total()
        while (done := self._counts.total()) < first + ROUND and self._progress < 1:
            for host in self.site.machines:
                self._back_up(host)
            self.site.write()
            hurry = bool(self._due) and self._progress > 0.5
            is_routine = done < first + ROUTINE and not (sequence or hurry)
            allowed = self._routine if is_routine else self._routine | self._risky
            for choices, hosts in self._plan(allowed, sequence or self._draw_sequence(allowed, hurry=hurry)):
                self._operate(choices, hosts)
            self._log("repair")
            self.site.repair()
            self.site.counts["repairs back to `protected`"] += 1

    def _draw_sequence(self, operations: Operations, *, hurry: bool) -> str | None:
        """Return the sequence for the next period, or None for independent choices. `hurry`: prefer what is due."""
        possible = [name for name in self._sequences if _steps(name, operations)]
        due = [name for name in possible if name in self._due]
        # A routine sequence comes first in its round: later, risky operations suspend the check for a stale start.
        if due and (hurry or operations is self._routine):
            return self._random.choice(due)
        if hurry or operations is self._routine or self._random.random() >= SEQUENCE_SHARE:
            return None
        return self._random.choice(due or possible)

    def _plan(self, operations: Operations, sequence: str | None) -> list[tuple[Operations, list[Machine]]]:
        """Return the choices for each operation until the next repair."""
        hosts = sorted(self.site.machines, key=lambda host: not self.site.running(host))
        self._may_interrupt = sequence is None
        if sequence is None:
            return [(operations, hosts)] * self._random.randint(*REPAIR_AFTER)
        self._log(f"sequence {sequence}")
        self._due.discard(sequence)
        return [(choices, [hosts[role]]) for choices, role in _steps(sequence, operations)]

    def _operate(self, operations: Operations, hosts: list[Machine]) -> None:
        """Perform one of these operations on one of these hosts, if any applies."""
        site = self.site
        if self._random.random() < BACKUP_SHARE:
            self._back_up(self._random.choice(site.machines))
        site.write(timeout=0)  # in flight during the operation
        weights = {name: DUE_WEIGHT if name in self._due else weight for name, (weight, _) in operations.items()}
        # A random order, in which each choice is first in proportion to its weight.
        for name, host in sorted(
            product(operations, hosts), key=lambda each: self._random.expovariate(weights[each[0]])
        ):
            if operations[name][1](host):
                break
        else:
            return
        self._counts[name] += 1
        if self._tally:
            self._tally.add()
        running = [process.host.name for process in site.running()]
        keys = [len(site.keys(each)) for each in site.machines]
        self._log(f"{self._counts.total()}: {name} ({host.name}); runs on {running}, keys {keys}")
        site.compare_volumes()  # before the next writes, so that those of a COLO guest follow its last checkpoint
        site.write()
        site.audit()

    def _coin(self) -> bool:
        return self._random.random() < 0.5

    def _maybe_await_failover(self, lost: Machine) -> None:
        """Let the other host fail over, or race with it."""
        site, peer = self.site, self.site.other(lost)
        if self._coin() and site.replica(peer).get("state") in PROMOTING:
            wait(lambda: site.running(peer))

    # ------------------------------------------------------------ the guest and its daemons

    def _shut_down(self, host: Machine, verb: str = "poweroff") -> bool:
        site = self.site
        if not (processes := site.running(host)):
            return False
        primaries = site.pids(host, PRIMARY)
        site.request(host, verb)
        wait(lambda: site.running(host) != processes, SETTLE / 2)
        if verb == "reboot":
            wait(lambda: site.running(host), SETTLE / 2)
            return True
        wait(lambda: all(map(is_gone, primaries)), SETTLE / 2)
        if wait(lambda: is_gone(processes[0].pid), SETTLE / 4) and host.on:
            site.unclean.discard(host.name)
        return True

    def _reboot(self, host: Machine) -> bool:
        return self._shut_down(host, "reboot")

    def _kill_guest(self, host: Machine) -> bool:
        if not (processes := self.site.running(host)):
            return False
        send_signal(processes[0].pid, signal.SIGKILL)
        self._maybe_await_failover(host)
        return True

    def _lose_both_vms(self, host: Machine) -> bool:
        """After replies that no checkpoint contains, kill the secondary VM, and the guest or its host."""
        site, peer = self.site, self.site.other(host)
        if not (processes := site.running(host)) or not site.is_comparing(peer):
            return False
        site.write()
        primaries = site.pids(host, PRIMARY)
        for pid in primaries:
            send_signal(pid, signal.SIGSTOP)  # or it would take a checkpoint at once
        ahead = (site.keys(host) & site.ledger.acknowledged) - site.keys(peer)
        site.counts["losses of both VMs with confirmed writes after the last checkpoint"] += bool(ahead)
        site.end(peer, SECONDARY_VM, signal.SIGKILL)
        if self._coin():
            host.power_off()
        for pid in (processes[0].pid, *primaries):
            send_signal(pid, signal.SIGKILL)
        self._maybe_await_failover(host)
        return True

    def _stop(self, daemon: str, host: Machine) -> bool:
        return self.site.end(host, daemon, self._random.choice((signal.SIGTERM, signal.SIGKILL)))

    def _cut_power(self, host: Machine) -> bool:
        if not host.on:
            return False
        had_guest = self.site.running(host)
        host.power_off()
        if had_guest:
            self._maybe_await_failover(host)
        return True

    def _cut_link(self, host: Machine) -> bool:
        """Cut the link until the next repair, or the host's next boot."""
        if not host.on or self.site.is_partitioned:
            return False
        self.site.switch.fail(self._random.choice((0.0, START_TIMEOUT)))
        self.site.partition(host)
        time.sleep(self._random.choice((0.0, 1.5)))  # s; less or more than the heartbeat timeout
        return True

    def _can_resync(self, host: Machine) -> bool:
        site, peer = self.site, self.site.other(host)
        return bool(site.running(host) and site.pids(peer, SECONDARY)) and not (
            site.running(peer) or site.is_partitioned
        )

    def _interrupt_resync(self, host: Machine) -> bool:
        """Let the guest write without protection, stop its next primary within the resync, and cut the power."""
        site, peer = self.site, self.site.other(host)
        if not self._can_resync(host):
            return False
        site.begin_resync(host, {failpoints.ENVIRONMENT: f"send.frame@{self._random.randint(2, RESYNC_FRAMES)}=stop"})
        before = site.keys(peer)
        if wait(lambda: "T" in map(state_of, site.pids(host, PRIMARY)), 1.5 * SETTLE):
            site.counts["kills that hit a resync"] += site.replica(peer).get("state") == "syncing"
            written = wait(lambda: site.keys(peer) != before, 0.2)
            site.counts["kills that hit a partly overwritten volume"] += written and site.keys(peer) != site.keys(host)
        site.configure_next_primary(host, {})
        for victim in self._random.choice(([host], [peer], [host, peer])):
            victim.power_off()
        for pid in site.pids(host, PRIMARY):
            send_signal(pid, signal.SIGCONT if state_of(pid) == "T" else signal.SIGKILL)
        return True

    def _shut_down_in_resync(self, host: Machine) -> bool:
        """Let the guest write without protection, and shut it down during a slow resync."""
        site, peer = self.site, self.site.other(host)
        if not self._can_resync(host):
            return False
        site.begin_resync(host, {"CHECKPOINTD_SYNC_RATE": "1MiB"})
        if wait(lambda: host.status("primary").get("state") == "syncing", 1.5 * SETTLE):
            time.sleep(self._random.random())  # s; the resync takes three
            site.counts["shutdowns that hit a resync"] += site.replica(peer).get("state") == "syncing"
        site.configure_next_primary(host, {})
        self._shut_down(host)
        return True

    # ------------------------------------------------------------ crashes just after a confirmed write

    def _is_settled(self, host: Machine) -> bool:
        """Return whether the guest is protected on a host, and no earlier operation could explain an override."""
        site = self.site
        if site.may_override or site.undo or site.is_partitioned or not site.running(host):
            return False
        return site.is_protected(host) and site.write() and site.is_protected(host)

    def _fail_site(self, host: Machine) -> bool:
        if not self.site.running(host):
            return False
        self.site.crash(host, *self.site.machines)
        return True

    def _fail_protected_site(self, host: Machine) -> bool:
        """Cut the power of both hosts. One of them returns, or both in either order."""
        site, peer = self.site, self.site.other(host)
        if not self._is_settled(host):
            return False
        returns = {
            "only the standby": [peer],
            "only the owner": [host],
            "the standby": [peer, host],
            "the owner": [host, peer],
        }
        outcome, hosts = self._random.choice(list(returns.items()))
        if site.crash(host, peer, host):
            self._log(f"  {outcome} returns first")
            for each in hosts:
                site.power_on(each)
            site.counts[f"site failures after which {outcome} returned{' first' * (len(hosts) > 1)}"] += 1
            site.require_service(peer)
        return True

    def _restore_owner(self, host: Machine) -> bool:
        """The standby returns first. Without it, a restore of only dirty regions could not be detected. In COLO mode,
        the restore must also undo a whole checkpoint's writes (docs/guide/ownership.md, "Limits"). The comparison of
        the volumes forces a checkpoint.
        """
        site, peer = self.site, self.site.other(host)
        if not self._is_settled(host) or (site.mode == "colo" and not site.compare_volumes()):
            return False
        backup = self._earlier_content(host)
        if site.mode == "colo" and not (site.write() and site.compare_volumes()):
            return False
        if site.crash(host, peer, host):
            self._restore_crashed(host, backup, "owner")
            site.power_on(peer)
            site.power_on(host)
            site.require_service(peer)
        return True

    def _restore_former_owner(self, host: Machine) -> bool:
        site = self.site
        if not self._is_settled(host):
            return False
        backup = self._earlier_content(host)
        if site.crash(host, host) and wait(lambda: site.running(site.other(host)), 2 * SETTLE):
            self._restore_crashed(host, backup, "former owner")
        return True

    def _restore_standby(self, host: Machine) -> bool:
        """In half of the cases the owner crashes too, and the standby returns first."""
        site, peer = self.site, self.site.other(host)
        if not self._is_settled(host):
            return False
        backup = self._earlier_content(peer)
        site.crash(host, peer, *[host] * self._coin())
        self._restore_crashed(peer, backup, "standby")
        site.power_on(peer)
        return True

    def _earlier_content(self, host: Machine) -> Blocks:
        """Return a backup of a volume, or its present content. A restore of that changes only dirty regions."""
        return self._random.choice([*self._rollbacks(host)[-3:], blocks_in(self.site.volume(host))])

    def _restore_crashed(self, host: Machine, content: Blocks, role: str) -> None:
        self.site.change_volume(host, content, in_place=True)
        self.site.counts[f"restores after a crash of the {role}"] += 1

    # ------------------------------------------------------------ commands

    def _run_command(self, command: Command, host: Machine) -> bool:
        site = self.site
        if not (host.on and command.applies(site, host)):
            return False
        site.needs_consent |= command.risk is Risk.CONSENT
        if command.risk is Risk.HOST:
            site.tamper(host, command.name)
        if command.undo:
            site.undo.append((host, command.undo))
        if self._may_interrupt and self._random.random() < INTERRUPTED_SHARE:
            how = self._random.choice((signal.SIGKILL, signal.SIGINT, None))
            site.interruption = Interruption(how, INTERRUPT_WITHIN * self._random.random() ** 3)  # mostly early
        known = len(host.history)
        try:
            command.run(site, host, site.words(host, command.line))
        finally:
            site.interruption = None
        started = {form for each in host.history[known:] for form in forms_in(each.arguments)}
        assert command.forms <= started, f"{command.name} has started only {sorted(started)}"
        if not host.history[known].code or self._counts[command.name] + 1 >= ATTEMPTS:
            self._due.discard(command.name)
        return True

    # ------------------------------------------------------------ state directories and volumes

    def _back_up(self, host: Machine) -> None:
        site, backup = self.site, self._backups / host.name / str(self._counts.total())
        if backup.exists():
            return
        try:
            shutil.copytree(host.state_dir, backup / "state")
            write_blocks(backup / "volume", blocks_in(site.volume(host)), site.volume(host).stat().st_size)
        except OSError:  # a file was missing, or was replaced meanwhile
            shutil.rmtree(backup, ignore_errors=True)

    def _backup_of(self, host: Machine) -> Path | None:
        backups = sorted((self._backups / host.name).glob("*"))
        return self._random.choice(backups) if backups else None

    def _rollbacks(self, host: Machine) -> list[Blocks]:
        """Return the backups of a volume, oldest first. One with an acknowledged key that the operator has since given
        up is omitted: the oracle would require that no resync removes that key again.
        """
        site, backups = self.site, sorted((self._backups / host.name).glob("*"), key=lambda path: int(path.name))
        gone = site.ledger.acknowledged - site.keys(host)
        return [content for path in backups if not keys_of(content := blocks_in(path / "volume")) & gone]

    def _lose_state(self, host: Machine) -> bool:
        """Remove the state with the host off, or under its running daemons."""
        if self._coin():
            host.power_off()
        self.site.tamper(host, "a lost state directory")
        shutil.rmtree(self.site.state(host), ignore_errors=True)
        return True

    def _restore_state(self, host: Machine) -> bool:
        """Restore the state with the host off: into an empty directory, or over the existing files."""
        if (backup := self._backup_of(host)) is None:
            return False
        host.power_off()
        self.site.ambiguity = "a restored state directory"
        if self._coin():
            shutil.rmtree(self.site.state(host), ignore_errors=True)
        shutil.copytree(backup / "state", host.state_dir, dirs_exist_ok=True)
        return True

    def _choose_file(self, host: Machine, names: list[Path]) -> Path:
        """Choose the state file to change: with the host off, or under its running daemons."""
        site = self.site
        of_guest = [each for each in names if site.guest.uuid in each.name and "lock" not in str(each)]
        reserve = [each for each in names if each.parent.name == "reserved-space"]  # dozens of equal files count as one
        weights = [
            GUEST_FILE_WEIGHT if each in of_guest else 1 / len(reserve) if each in reserve else 1 for each in names
        ]
        (name,) = self._random.choices(names, weights)
        if self._coin():
            host.power_off()
        self._log(f"  {host.name} ({'on' if host.on else 'off'}): {name}")
        site.tamper(host, "a deleted or restored state file")
        kind = f"`*{name.suffix}`" if name in of_guest else "keys, locks and others"
        site.counts[f"state files changed: {kind}"] += 1
        return name

    def _delete_file(self, host: Machine) -> bool:
        if names := files_in(host.state_dir):
            (host.state_dir / self._choose_file(host, names)).unlink(missing_ok=True)
        return bool(names)

    def _roll_back_file(self, host: Machine, *, in_place: bool) -> bool:
        """Restore one state file that has changed or disappeared since a backup."""
        if (backup := self._backup_of(host)) is None:
            return False
        old = backup / "state"
        _, changed, missing = filecmp.cmpfiles(old, host.state_dir, list(map(str, files_in(old))), shallow=False)
        if names := list(map(Path, changed + missing)):
            name = self._choose_file(host, names)
            restore(host.state_dir / name, (old / name).read_bytes(), in_place=in_place)
        return bool(names)

    def _user_of_volume(self, host: Machine) -> str:
        """Return "guest", "secondary" or ""."""
        if self.site.replica(host).get("state") in WITH_REPLICA:
            return "secondary"
        return "guest" if self.site.running(host) else ""

    def _replace_volume(self, user: str, host: Machine) -> bool:
        """Rename another file over the volume: a blank one, a copy of it, or a backup of either host."""
        site = self.site
        if not site.volume(host).exists() or self._user_of_volume(host) != user:
            return False
        backups = [backup / "volume" for each in site.machines if (backup := self._backup_of(each))]
        source = self._random.choice([None, site.volume(host), *backups])
        self._log(f"  {host.name}: replaced by {source or 'zeros'}")
        site.change_volume(host, blocks_in(source) if source else {}, in_place=False)
        return True

    def _overwrite_volume(self, host: Machine) -> bool:
        """Write a backup to the volume in place. If the volume may be in use, a power cut ends that first.

        A crashed guest's volume may be its only up-to-date copy. No design can detect a restore of only its dirty
        regions, so that is not drawn.
        """
        site = self.site
        if not site.volume(host).exists() or not self._rollbacks(host):
            return False
        power_off = not site.is_stopped() if isinstance(site, ClusterSite) else self._coin()
        if self._user_of_volume(host) or site.running() or power_off:
            host.power_off()
        backups = self._rollbacks(host)
        if host.name in site.unclean:
            backups = [each for each in backups if site.changes_clean_region(host, each)]
            site.counts["restores of a crashed guest's volume in any state"] += bool(backups)
        if backups:
            site.change_volume(host, self._random.choice(backups), in_place=True)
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

    def _clone(self, site: PairSite, host: Machine) -> bool:
        """Run and protect a guest with the same UUID: with a blank disk, a copy of a volume, or a copy of the state
        too. Its own writes are not in the ledger, and its volume does not count as a copy of the guest's.
        """
        origin = self._random.choice(site.machines)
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
            site.settle(host, primary)
            if primary.code is None:
                site.ambiguity = "a clone that was not refused"
            site.counts["clones refused"] += primary.code is not None
            site.stop(primary)
            site.stop(clone)
            site.stop(primary, signal.SIGKILL)
        for path in (volumes, state):
            shutil.rmtree(path, ignore_errors=True)
        return True
