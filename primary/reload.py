"""The options of a running primary, and their reload (docs/design/primary.md, "Reload")."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from checkpointd.daemon import logs
from checkpointd.daemon.config import HEARTBEATS_MISSED, RELOADABLE, PrimaryOptions
from checkpointd.daemon.options import check_consistent, differences, in_effect, name_of
from checkpointd.daemon.status import OptionsStatus
from checkpointd.daemon.units import format_duration
from checkpointd.util.errors import CheckpointdError, StateError, UnsupportedGuestError, UsageError
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.ha.store import OwnershipStore

log = logging.getLogger(__name__)

# They identify the guest, its hosts and the daemon, which the status has in other fields.
_NOT_LISTED: Final = (
    *("guest", "domid", "uuid", "namespace", "hypervisor", "secondary"),
    *("run-dir", "state-dir", "config", "metrics", "no-metrics"),
)
# Reads all sources of options, as options.load() does with these overrides.
_Load = Callable[[Mapping[str, str]], PrimaryOptions]


@dataclass(frozen=True, slots=True)
class Configuration:
    """An engine's options, together with the description of them that `checkpointd status` shows."""

    options: PrimaryOptions
    status: OptionsStatus


class Reconfigurable(Protocol):
    """An engine that accepts reloaded options. Other threads call its methods, one at a time. They do not block."""

    def check_options(self, options: PrimaryOptions) -> None:
        """Raise CheckpointdError if these options would end the session."""

    def reconfigure(self, configuration: Configuration) -> None:
        """Apply new options to the engine, between its loop's events. Raises CheckpointdError, changing nothing."""


def with_reloadable(running: PrimaryOptions, wanted: PrimaryOptions) -> PrimaryOptions:
    """Return a copy of the options `running`, in which those that a reload may change are taken from `wanted`."""
    return replace(running, **{name: getattr(wanted, name) for name in RELOADABLE})


def check_heartbeat(heartbeat_ns: int, secondary_timeout_ns: int) -> None:
    """Raise UsageError if the secondary could time out between heartbeats, or its timeout is unknown (0)."""
    if HEARTBEATS_MISSED * heartbeat_ns > secondary_timeout_ns:
        timeout = format_duration(secondary_timeout_ns) if secondary_timeout_ns else "unknown until it has connected"
        raise UsageError(
            f"--heartbeat {format_duration(heartbeat_ns)} could cause a failover, because the secondary's "
            f"--peer-timeout is {timeout}. Set that to at least {HEARTBEATS_MISSED} heartbeats first."
        )


class Reloader:
    """Keeps the options of a primary's process across its engines, and applies reloads to them. Thread-safe."""

    def __init__(self, load: _Load, overrides: Mapping[str, str], first: PrimaryOptions | None = None) -> None:
        """Set the primary's initial options to `first`, or else to `load(overrides)`. Raises UsageError."""
        self._load = load
        self._lock = threading.Lock()
        self._engine: Reconfigurable | None = None
        self._colo_obstacle: str | None = None  # why the guest cannot run in COLO mode
        self._inherited: str | None = None  # the mode that the guest had on its other host
        self._end_inheritance: Callable[[], None] = lambda: None  # removes that from this host's state
        self.current = _configuration(first or load(overrides), OptionsStatus(overrides=overrides))

    def set_guest(self, records: OwnershipStore, uuid: str, colo_obstacle: str | None) -> None:
        """Choose the mode for the guest `uuid`. Without --mode, it keeps the mode of its previous host.

        `colo_obstacle`: why it cannot run in COLO mode, if so. --mode colo then raises UnsupportedGuestError, except
        that a guest that was protected before gets Remus mode, because this start may be a recovery. Call this once the
        guest is locked. Raises StateError.
        """
        with self._lock:
            self._colo_obstacle, record = colo_obstacle, records.load(uuid)
            self._inherited, self._end_inheritance = records.peer_mode(uuid), partial(records.set_peer_mode, uuid)
            wanted, status = self.current.options, self.current.status
            if wanted.mode == "colo" and colo_obstacle and record.term:
                hint = "Set --mode remus for this guest."
                problem = Problem("reload-failed", f"{colo_obstacle} Remus mode is used instead.", hint)
                log.warning("%s", problem)
                wanted, status = replace(wanted, mode="remus"), replace(status, problem=problem)
            self.current = _configuration(self._with_mode(wanted), status)
            self._replace_inherited(wanted)

    @contextmanager
    def serving(self, engine: Reconfigurable) -> Iterator[None]:
        """Apply the current options to `engine`, and pass each reload on to it until the `with` block ends."""
        with self._lock:
            engine.reconfigure(self.current)
            self._engine = engine
        try:
            yield
        finally:
            with self._lock:
                self._engine = None

    def check(self, overrides: Mapping[str, str]) -> None:
        """Test a reload of the options with `overrides`, without applying anything. Raises CheckpointdError."""
        with self._lock:
            self._prepare(self._load(overrides), overrides)

    def reload(
        self, overrides: Mapping[str, str] | None = None, changes: Mapping[str, str] | None = None
    ) -> OptionsStatus:
        """Read the configuration file again, apply the options, and return their description for the status.

        `overrides` replaces all overrides of options; None keeps them. `changes` adds to them. Raises CheckpointdError,
        and has then changed no option.
        """
        with self._lock:
            old = self.current
            overrides = {**(old.status.overrides if overrides is None else overrides), **(changes or {})}
            try:
                wanted = self._load(overrides)
                self._commit(self._prepare(wanted, overrides))
            except CheckpointdError as error:
                message = f"The reload has failed, and no option was changed. {' '.join(str(error).split())}"
                problem = Problem("reload-failed", f"{message.removesuffix('.')}.", "Correct that, and reload again.")
                log.error("%s", problem)
                if overrides == old.status.overrides:  # the fault is in the file, so it outlasts this request
                    self._commit(replace(old, status=replace(old.status, problem=problem)))
                raise
            _log_reload(old, self.current)
            logs.set_level(wanted.log_level)
            with suppress(StateError):  # the probe of the state directory reports that
                self._replace_inherited(wanted)
            return self.current.status

    def on_hangup(self) -> None:
        """Reload the options after SIGHUP. A failure is not raised, but reported in the log and the status."""
        log.info("Received SIGHUP, reloading the options.")
        with suppress(CheckpointdError):
            self.reload()

    def _prepare(self, wanted: PrimaryOptions, overrides: Mapping[str, str]) -> Configuration:
        options = with_reloadable(self.current.options, wanted)
        check_consistent(options)  # a new option may contradict an old one whose change is pending
        status = OptionsStatus(
            reloads=self.current.status.reloads + 1,
            overrides=overrides,
            pending_restart=tuple(map(name_of, differences(options, wanted))),
        )
        if self._engine:
            self._engine.check_options(options)
        options = self._with_mode(options)
        changed = (options, overrides) != (self.current.options, self.current.status.overrides)
        return _configuration(options, replace(status, changed=changed))

    def _commit(self, configuration: Configuration) -> None:
        if self._engine:
            self._engine.reconfigure(configuration)
        self.current = configuration

    def _with_mode(self, options: PrimaryOptions) -> PrimaryOptions:
        if options.mode == "colo" and self._colo_obstacle:
            raise UnsupportedGuestError(self._colo_obstacle)
        if options.mode is not None or not self._inherited:
            return options
        inherited = replace(options, mode=self._inherited)
        obstacle = self._colo_obstacle if self._inherited == "colo" else None
        if obstacle := next((why for _, why in inherited.contradictions()), obstacle):
            log.warning("The guest had --mode %s on its other host, but uses remus here: %s", self._inherited, obstacle)
            return options
        log.info("The guest keeps --mode %s from its other host. To change that, use --mode remus.", self._inherited)
        return inherited

    def _replace_inherited(self, wanted: PrimaryOptions) -> None:
        """Forget the mode that the guest had on its other host, if `wanted` sets --mode. Raises StateError."""
        if self._inherited and wanted.mode is not None:
            self._end_inheritance()
            self._inherited = None


def _configuration(options: PrimaryOptions, status: OptionsStatus) -> Configuration:
    changed = in_effect(options).items() - in_effect(PrimaryOptions()).items()
    listed = {name: text for name, text in sorted(changed) if name not in _NOT_LISTED}
    return Configuration(options, replace(status, in_effect=listed))


def _log_reload(old: Configuration, new: Configuration) -> None:
    before, after = in_effect(old.options), in_effect(new.options)
    changes = (
        f"{name} ({before[name] or 'unset'} -> {after[name] or 'unset'})" if name in after else name
        for name in map(name_of, differences(old.options, new.options))
    )
    log.info("The options were reloaded. Changed: %s.", ", ".join(changes) or "none")
    if problem := new.status.restart_problem:
        log.warning("%s", problem)
