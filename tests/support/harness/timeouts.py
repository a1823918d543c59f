"""Lengthens the product's fixed timeouts, so that one expires only in a test that names it (docs/design/testing.md).

A constant is replaced as its module assigns it. So default arguments, derived constants and `from` imports get the long
value too, and no module is imported early. Constants are named without the leading "checkpointd.".
"""

from __future__ import annotations

import json
import os
import sys
from collections import UserDict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

# PRODUCT, or a JSON object with the seconds of each timeout that may expire; null: the product's value.
VARIABLE = "TEST_TIMEOUTS"
PRODUCT = "product"  # nothing is lengthened: for campaigns, UML and the lab
WITH_PRODUCT_TIMEOUTS = ("env", f"{VARIABLE}={PRODUCT}")  # a prefix for pytest on another machine
LONG = 120.0  # s; longer than a test waits for a condition, so a test that depends on an expiry fails

LENGTHENED = {
    "admin.cluster.client": ("TIMEOUT",),
    "admin.cluster.procedure": ("PATIENCE",),
    "admin.cluster.overrides": ("LIVENESS_TIMEOUT", "STORE_TIMEOUT"),
    "admin.reload": ("APPLY_TIMEOUT",),
    "admin.state_directory": ("READ_TIMEOUT",),
    "cli.diagnose": ("CHECK_TIMEOUT", "PROGRAM_TIMEOUT"),
    "cli.disk_online": ("CAPACITY_TIMEOUT",),
    "cli.progress": ("CLOSE_TIMEOUT",),
    "cluster.agent.driver": ("PEER_TIMEOUT",),
    "cluster.agent.handlers": ("STATUS_TIMEOUT",),
    "cluster.etcd": ("TIMEOUT",),
    "cluster.local.daemon_replies": ("STATUS_TIMEOUT",),
    "cluster.local.daemons": ("DETACH_GRACE", "START_TIMEOUT"),
    "cluster.local.volume_check": ("TIMEOUT",),
    "cluster.store": ("COMMAND_PATIENCE",),
    "daemon.control": ("REQUEST_TIMEOUT",),
    "daemon.dispatch": ("TIMEOUT",),
    "daemon.event_hook": ("CLOSE_TIMEOUT", "RUN_TIMEOUT"),
    "daemon.fitness_monitor": ("CLOSE_TIMEOUT",),
    "daemon.history": ("CLOSE_TIMEOUT",),
    "daemon.http": ("REQUEST_TIMEOUT",),
    "daemon.logs": ("CLOSE_TIMEOUT",),
    "deploy.demos.kv": ("REQUEST_TIMEOUT",),
    "devices.block.capture.nbd_server": ("READY_TIMEOUT", "RECONNECT_TIMEOUT", "RESTART_GRACE", "RING_FULL_TIMEOUT"),
    "devices.net.buffer": ("FLUSH_TIMEOUT",),
    "devices.net.open_vswitch": ("TIMEOUT",),
    "ha.requests": ("METRICS_TIMEOUT", "WAKE_TIMEOUT"),
    "ha.start_gate": ("CONNECT_TIMEOUT", "REBOOT_TIMEOUT", "REPLY_TIMEOUT"),
    "hypervisor.embedded.domain": ("ALIVE_TIMEOUT", "MAP_TIMEOUT"),
    "hypervisor.embedded.fence": ("FIRST_REPLY_TIMEOUT",),
    "hypervisor.embedded.hypervisor": ("DESTROY_GRACE", "QUERY_TIMEOUT"),
    "hypervisor.embedded.incoming": ("BIND_CHECK_TIMEOUT", "BIND_TIMEOUT", "START_CHECK_TIMEOUT"),
    "hypervisor.embedded.protocol": ("TIMEOUT",),
    "hypervisor.embedded.toolstack": ("EXIT_TIMEOUT",),
    "hypervisor.xen.devices.device_model": ("GREETING_TIMEOUT",),
    "hypervisor.xen.devices.hotplug": ("TIMEOUT",),
    "hypervisor.xen.devices.virtio": ("QMP_TIMEOUT",),
    "hypervisor.xen.recovery.engine_state": ("LOCK_TIMEOUT",),
    "hypervisor.xen.recovery.supervisor_handle": ("EXIT_TIMEOUT", "HEARTBEAT_TIMEOUT"),
    "hypervisor.xen.restore.domains": ("KILL_TIMEOUT",),
    "hypervisor.xen.restore.receiver": ("STDERR_TIMEOUT",),
    "hypervisor.xen.toolstack.requirements": ("RUN_TIMEOUT",),
    "hypervisor.xen.toolstack.xl": ("TIMEOUT",),
    "native.write_log": ("LEASE_TIMEOUT", "WRITER_TIMEOUT"),
    "primary.disk.checksums": ("CLOSE_TIMEOUT",),
    "primary.learner_sender": ("STOP_TIMEOUT",),
    "primary.main": ("DESTROY_TIMEOUT", "RECREATE_TIMEOUT"),
    "primary.preflight.client": ("TIMEOUT",),
    "primary.preflight.link_sample": ("TIMEOUT",),
    "primary.scheduler_driver": ("CLOSE_TIMEOUT",),
    "primary.send.sender": ("SEND_TIMEOUT",),
    "secondary.disk.monitor": ("FENCE_TIMEOUT",),
    "secondary.disk.quiesce": ("START_TIMEOUT",),
    "secondary.guest.fencer": ("PROBE_TIMEOUT",),
    "secondary.orphans": ("START_TIMEOUT",),
    "secondary.learners": ("CLOSE_TIMEOUT",),
    "secondary.guest.monitor": ("CLOSE_TIMEOUT",),
    "secondary.commands": ("COMMAND_TIMEOUT", "DROP_TIMEOUT", "EVICT_TIMEOUT"),
    "util.program": ("KILL_TIMEOUT",),
}
ALL = tuple(f"{module}.{constant}" for module, constants in LENGTHENED.items() for constant in constants)

_PACKAGE = "checkpointd."
_product: dict[str, float] = {}  # the original values, of the modules that are loaded
_applied: dict[str, float] = {}  # their values according to VARIABLE


def _value(name: str) -> float:
    setting = os.environ.get(VARIABLE, PRODUCT)
    seconds = None if setting == PRODUCT else json.loads(setting).get(name, LONG)
    return _product[name] if seconds is None else float(seconds)


class _Namespace(UserDict[str, Any]):
    """Passes the assignments of a module's code on to the module, with other values for its timeouts."""

    def __init__(self, module: ModuleType) -> None:
        self.data = vars(module)
        self._module = module.__name__.removeprefix(_PACKAGE)

    def __setitem__(self, key: str, value: Any) -> None:
        if key in LENGTHENED[self._module]:
            name = f"{self._module}.{key}"
            _product[name] = value
            value = _applied[name] = _value(name)
        self.data[key] = value


class _Importer(SourceFileLoader):
    """Finds and loads the modules of LENGTHENED."""

    @classmethod
    def find_spec(cls, name: str, path: Sequence[str] | None, _: ModuleType | None = None) -> ModuleSpec | None:
        is_listed = name.removeprefix(_PACKAGE) in LENGTHENED
        if (spec := PathFinder.find_spec(name, path) if is_listed else None) and spec.origin:
            spec.loader = cls(name, spec.origin)
        return spec

    def exec_module(self, module: ModuleType) -> None:
        code = self.get_code(module.__name__)
        assert code is not None, "it is a source file"
        exec(code, vars(module), _Namespace(module))


def apply() -> None:
    """Set the timeouts of this process as its environment specifies. The first call must precede their import."""
    if _Importer not in sys.meta_path:
        sys.meta_path.insert(0, _Importer)
    for name, old in list(_applied.items()):
        if (new := _value(name)) != old:  # the others may have been patched
            module, _, constant = name.rpartition(".")
            vars(sys.modules.get(_PACKAGE + module) or sys.modules[module])[constant] = _applied[name] = new


def environment(*names: str, after: float | None = None) -> Mapping[str, str]:
    """Return the variable with which these timeouts also expire in a new process. See expiring()."""
    for name in names:
        assert name in ALL, f"{name} is not in LENGTHENED"
    setting = os.environ[VARIABLE]
    return {VARIABLE: PRODUCT if setting == PRODUCT else json.dumps(json.loads(setting) | dict.fromkeys(names, after))}


@contextmanager
def expiring(*names: str, after: float | None = None) -> Iterator[None]:
    """Let these timeouts expire `after` seconds, or as in the product, in this process and in those that it starts.
    The marker `expiring` does the same for a whole test with its fixtures.

    A copy of the constant, such as a default argument, stays long.
    """
    previous = os.environ[VARIABLE]
    os.environ.update(environment(*names, after=after))
    apply()
    try:
        yield
    finally:
        os.environ[VARIABLE] = previous
        apply()
