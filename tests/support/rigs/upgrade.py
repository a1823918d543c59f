"""Hosts that run an earlier release, and the operator who upgrades them with the commands of the guides."""

from __future__ import annotations

import shlex
import signal
from collections.abc import Callable, Mapping
from typing import Any

from checkpointd.daemon.paths import RUN_VARIABLE
from checkpointd.util.proc import with_environment
from deploy.demos.cluster_rig import ClusterHost
from deploy.demos.embedded import erase_volatile
from deploy.demos.rig import Rig
from tests.support.docs.examples import code_block
from tests.support.harness.processes import send_signal, until
from tests.support.rigs.embedded_hosts import Host
from tests.support.rigs.host_crash import move_to_earlier_boot

_ROLES = {"checkpointd": "agent", "checkpointd-secondary": "secondary", "checkpointd-primary@UUID": "primary"}


def install_this_release(host: Rig) -> None:
    """Make a host's later processes those of the checkout. Until then, its PYTHONPATH names an earlier release."""
    del host.environment["PYTHONPATH"]


def stop_unit(host: Rig, unit: str) -> None:
    """Stop a daemon as systemd does, if it runs."""
    role = _ROLES[unit]
    for daemon in host.entries(role):
        send_signal(daemon.pid, signal.SIGTERM)
    until(lambda: not host.entries(role), f"the exit of the {role} on {host.name}")


def crash(host: Rig) -> None:
    """Kill a host's processes, and leave only what its next boot would find."""
    host.power_off()
    erase_volatile(host.run_dir)
    move_to_earlier_boot(host.directory)


def reboot(host: Rig) -> None:
    crash(host)
    if isinstance(host, ClusterHost):
        host.power_on()
    elif isinstance(host, Host):
        host.start_secondary()


def wait_protected(observer: ClusterHost, **fields: str) -> dict[str, Any]:
    """Return the status of the guest `web`, once it is protected and has these fields."""

    def web(status: dict[str, Any]) -> dict[str, Any]:
        return dict(next(each for each in status["guests"] if each["name"] == "web"))

    wanted = {"state": "protected", **fields}
    return web(observer.wait_for(lambda status: wanted.items() <= web(status).items(), str(wanted)))


def follow(page: str, text: str, hosts: Mapping[str, Rig], start_primary: Callable[[], object] = lambda: None) -> None:
    """Run the commands in the code block of a page in docs/ that contains `text`. `hosts`: by their names there."""
    for line in code_block(page, text).strip().splitlines():
        name, _, command = line.strip().partition("#")
        host = hosts[name]
        match shlex.split(command):
            case ["checkpointd", *arguments]:
                host.run(*(hosts[each].name if each in hosts else each for each in arguments))
            case ["systemctl", "stop", *units] | ["systemctl", "disable", "--now", *units]:
                for unit in units:
                    stop_unit(host, unit)
            case ["systemctl", "start", "checkpointd-primary@UUID"]:
                start_primary()
            case ["apt", "install", _, "&&", "reboot"]:
                _upgrade(host)
            case _:
                raise AssertionError(f"{page} has a command that the test does not know: {line}")


def _upgrade(host: Rig) -> None:
    mark = f"{RUN_VARIABLE}={host.run_dir}"
    until(lambda: not with_environment(mark), f"the exit of all processes on {host.name}, whose files are replaced")
    install_this_release(host)
    reboot(host)
