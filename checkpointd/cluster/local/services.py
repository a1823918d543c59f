"""Starts, stops and finds this host's secondary and primaries.

Under checkpointd.service they are systemd units. Otherwise they are children of the agent. Either way they outlive the
agent, and the next one finds them through the run directory. Options are passed as CHECKPOINTD_* variables, which
override the configuration file.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from checkpointd.daemon import paths, registry
from checkpointd.daemon.options import ENVIRONMENT_PREFIX
from checkpointd.util import codec
from checkpointd.util.errors import DaemonError
from checkpointd.util.proc import HostIdentity, boot_id, identify, is_alive, kill, kill_and_wait
from checkpointd.util.spawn import last_message, module_command, start_detached

AGENT_UNIT: Final = "checkpointd.service"
KILL_TIMEOUT: Final = 60.0  # s; a killed engine has unmapped a large guest by then, unless the kernel hangs
STOP_POLL: Final = 0.02  # s; without D-Bus, the end of a unit raises no event
STOP_TIMEOUT: Final = 30.0  # s for a clean shutdown, as in the primary's unit
SYSTEMCTL_TIMEOUT: Final = 60.0  # s; no call waits for a job, but systemd may be busy


@dataclass(frozen=True, slots=True)
class Service:
    """Identifies a daemon that the agent runs: the secondary, or the primary of one guest."""

    uuid: str | None = None  # None: the secondary

    @property
    def name(self) -> str:
        return "secondary" if self.uuid is None else f"primary-{self.uuid}"

    @property
    def unit(self) -> str:
        return "checkpointd-secondary.service" if self.uuid is None else f"checkpointd-primary@{self.uuid}.service"


SECONDARY: Final = Service()


class Services(Protocol):
    """The interface that starts, finds and kills the agent's daemons. Calls for different services may overlap."""

    queues_starts: bool  # exists() may still be False when start() returns

    def start(self, service: Service, options: Mapping[str, str]) -> None:
        """Start a service with these options, by their names, without waiting for it. Raises DaemonError."""
        ...

    def store_options(self, service: Service, options: Mapping[str, str]) -> None:
        """Store the options that a service gets if systemd, and not start(), restarts it. Raises DaemonError."""
        ...

    def exists(self, service: Service) -> bool:
        """Return whether the service is starting, running or exiting. Starts no process."""
        ...

    def kill(self, service: Service) -> None:
        """Kill a service without a clean shutdown, and wait for its exit. Idempotent. Raises DaemonError."""
        ...

    def last_error(self, service: Service) -> str:
        """Return the last message of a service that has exited, and where its log is."""
        ...


def choose_services(run_dir: Path, state_dir: Path, exited: Callable[[], object], root: Path = Path("/")) -> Services:
    """Return SystemdServices if this process runs as AGENT_UNIT, otherwise ChildServices. `exited` is called when a
    child has exited. `root` is the directory that contains proc and run.
    """
    children = ChildServices(run_dir, state_dir, exited)
    with suppress(OSError):
        if any(line.endswith(f"/{AGENT_UNIT}") for line in (root / "proc/self/cgroup").read_text("utf-8").splitlines()):
            return SystemdServices(root / "run", children)
    return children


def variables(options: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that set these options."""
    return {ENVIRONMENT_PREFIX + name.replace("-", "_").upper(): value for name, value in options.items()}


class ChildServices:
    """Runs services as detached children. RUN_DIR/services/NAME.pid identifies each; its log is in STATE_DIR/logs."""

    queues_starts = False

    def __init__(self, run_dir: Path, state_dir: Path, exited: Callable[[], object]) -> None:
        self._directory = run_dir / "services"
        self._state_dir = state_dir
        self._exited = exited

    def start(self, service: Service, options: Mapping[str, str]) -> None:
        arguments = ("secondary",) if service.uuid is None else ("primary", "--uuid", service.uuid)
        command = module_command("checkpointd.cli.main", *arguments)
        file = paths.private(self._directory) / f"{service.name}.pid"
        try:
            process = start_detached(command, self._log(service), variables(options), self._exited)
            # If the agent is killed before this, a second process may be started. That one exits at the daemon's lock.
            file.with_suffix(".new").write_bytes(codec.dumps(identify(process.pid)))
            file.with_suffix(".new").rename(file)
        except ProcessLookupError:
            pass  # it has already exited
        except OSError as error:
            raise DaemonError(
                f"Cannot start the {service.name}: {error}. Check this host's free memory and disk space."
            ) from error

    def store_options(self, service: Service, options: Mapping[str, str]) -> None:
        pass  # only start() restarts a child

    def exists(self, service: Service) -> bool:
        process = self._process(service)
        return process is not None and is_alive(process)

    def kill(self, service: Service) -> None:
        if process := self._process(service):
            kill_process(process)
        (self._directory / f"{service.name}.pid").unlink(missing_ok=True)

    def last_error(self, service: Service) -> str:
        return f"{last_message(self._log(service))} See {self._log(service)}.".lstrip()

    def _log(self, service: Service) -> Path:
        return paths.log_file(self._state_dir, service.name)

    def _process(self, service: Service) -> HostIdentity | None:
        return codec.load_if_valid(HostIdentity, self._directory / f"{service.name}.pid")


class SystemdServices:
    """Runs services as the units in deploy/systemd, which read /run/checkpointd/services/NAME.env.

    systemd starts no unit while the host shuts down, but a guest may then need a new primary to leave the host. Such a
    service is a child of the agent.
    """

    queues_starts = True

    def __init__(self, run: Path, children: Services) -> None:
        """`run` is the path of /run, which the systemd units use regardless of --run-dir. `children` starts the
        services while the host shuts down.
        """
        self._directory = run / "checkpointd" / "services"
        self._units = run / "systemd" / "units"
        self._children = children
        self._started_as_child: set[Service] = set()

    def store_options(self, service: Service, options: Mapping[str, str]) -> None:
        file = paths.private(self._directory) / f"{service.name}.env"
        escaped = str.maketrans({character: f"\\{character}" for character in '"\\`$'})
        lines = (f'{name}="{value.translate(escaped)}"\n' for name, value in variables(options).items())
        try:
            file.with_suffix(".new").write_text("".join(lines), encoding="utf-8")
            file.with_suffix(".new").rename(file)
        except OSError as error:
            raise DaemonError(f"Cannot write {file}: {error.strerror}. Free space there.") from error

    def start(self, service: Service, options: Mapping[str, str]) -> None:
        self.store_options(service, options)
        try:
            _run("systemctl", "start", "--no-block", service.unit)
        except DaemonError:
            if not is_shutting_down():
                raise
            self._started_as_child.add(service)
            self._children.start(service, options)

    def exists(self, service: Service) -> bool:
        if service in self._started_as_child:
            return self._children.exists(service)
        # systemd keeps this link from a unit's start until it is inactive or has failed.
        return (self._units / f"invocation:{service.unit}").is_symlink()

    def kill(self, service: Service) -> None:
        if service in self._started_as_child:
            self._children.kill(service)
            return
        # Only the main process: the supervisor and the NBD server of a guest are in the same unit. `stop` then cancels
        # the automatic restart, and its SIGTERM finds no process.
        with suppress(DaemonError):  # the unit has no main process
            _run("systemctl", "kill", "--kill-who=main", "--signal=SIGKILL", service.unit)
        # The job is not awaited: while the host shuts down, it is ordered after the agent's own exit.
        _run("systemctl", "stop", "--no-block", service.unit)
        (self._directory / f"{service.name}.env").unlink(missing_ok=True)
        deadline = time.monotonic() + KILL_TIMEOUT
        while self.exists(service):  # until `checkpointd recover` has run
            if time.monotonic() >= deadline:
                raise DaemonError(
                    f"{service.unit} has not stopped within {KILL_TIMEOUT:g} s. Check it with `systemctl status`."
                )
            time.sleep(STOP_POLL)

    def last_error(self, service: Service) -> str:
        if service in self._started_as_child:
            return self._children.last_error(service)
        message = ""
        with suppress(DaemonError):  # these fields match the output of the unit's processes, and not systemd's own
            matches = f"_SYSTEMD_UNIT={service.unit}", "_TRANSPORT=stdout"
            lines = _run("journalctl", "--boot", "--lines=20", "--output=cat", *matches).replace("\n  ", " ")
            message = next((line for line in reversed(lines.splitlines()) if line.startswith("checkpointd")), "")
        return f"{message} See `journalctl -u {service.unit}`.".lstrip()


def is_shutting_down() -> bool:
    """Return whether systemd is shutting the host down."""
    try:
        return _run("systemctl", "is-system-running", check=False).strip() == "stopping"
    except DaemonError:
        return False


def stop_daemons(run_dir: Path, uuids: Collection[str]) -> None:
    """Stop the agent, then the secondary and the primaries of these guests, and remove the cluster's options for them.
    The guests keep running. Raises DaemonError.
    """
    if agent := registry.agent(run_dir):
        _terminate([agent])
    _terminate([entry for entry in registry.running(run_dir) if entry.role == "secondary" or entry.id in uuids])
    for service in (SECONDARY, *map(Service, uuids)):
        options = run_dir / "services" / f"{service.name}.env"
        if options.exists():
            _run("systemctl", "stop", service.unit, check=False)  # cancels the restart after an unclean exit
            options.unlink()


def _terminate(daemons: Iterable[registry.DaemonEntry]) -> None:
    processes = [HostIdentity(boot_id(), entry.pid, entry.start_time) for entry in daemons]
    for process in processes:
        kill(process, signal.SIGTERM)
    for process in processes:
        kill_process(process, STOP_TIMEOUT)


def kill_process(process: HostIdentity, grace: float = 0.0) -> None:
    """Give a daemon `grace` s to exit, then kill it and wait. Raises DaemonError."""
    if not kill_and_wait(process, KILL_TIMEOUT, grace) and is_alive(process):
        raise DaemonError(
            f"Process {process.pid} has not exited {KILL_TIMEOUT:g} s after SIGKILL. Check the kernel log."
        )


def _run(*command: str, check: bool = True) -> str:
    """Run a program of systemd, and return its output. Raises DaemonError."""
    words = " ".join(command)
    environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
    try:
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=SYSTEMCTL_TIMEOUT,
            text=True,
            errors="replace",
            env=environment,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise DaemonError(f"Cannot run `{words}`: {error}. Check `systemctl status`.") from error
    if check and done.returncode:
        raise DaemonError(f"`{words}` failed: {done.stderr.strip().removesuffix('.')}. Check `systemctl status`.")
    return done.stdout
