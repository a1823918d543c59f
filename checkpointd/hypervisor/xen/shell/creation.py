"""Has libxl create a shell (toolstack/shell.py), in a process that can be interrupted."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from typing import Any, Final

from checkpointd.hypervisor.xen.core.lib import Xenstore
from checkpointd.hypervisor.xen.shell.loader import ContextLoader
from checkpointd.hypervisor.xen.toolstack.lifecycle import POLL, TOOLSTACK_TIMEOUT
from checkpointd.hypervisor.xen.toolstack.stub_kernel import stub_kernel
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import HostIdentity, identify
from checkpointd.util.spawn import module_command
from checkpointd.util.syscalls import memory_file

_RECREATE: Final = "checkpointd.hypervisor.xen.toolstack.recreate"


def create_shell(libs: Any, config: str, started: Callable[[HostIdentity], None], interrupt: threading.Event) -> int:
    """Create the paused shell of the guest with `config` (libxl's JSON), and return its domid. Its hotplug scripts have
    run, and its vCPUs are offline, so that an unpause executes nothing.

    `started` is called with libxl's process before it can create a domain. Setting `interrupt` ends the wait. Raises
    HypervisorError and OSError; the caller must then destroy what exists of the domain.
    """
    with memory_file("stub-kernel") as kernel:
        kernel.write(stub_kernel())
        kernel.flush()
        domid = run_libxl(config, started, interrupt, "--shell", f"/proc/{os.getpid()}/fd/{kernel.fileno()}")
    ContextLoader(libs, domid).reset_vcpus()
    build = json.loads(config)["b_info"]
    with contextlib.closing(Xenstore(libs)) as store:  # libxl has written the size of the stub
        store.write(f"/local/domain/{domid}/memory/static-max", str(build["max_memkb"]))
        store.write(f"/local/domain/{domid}/memory/target", str(build["target_memkb"]))
    return domid


def run_libxl(config: str, started: Callable[[HostIdentity], None], interrupt: threading.Event, *options: str) -> int:
    """Create a domain with these `options` of toolstack/recreate.py, and return its domid. See create_shell()."""
    with memory_file("output") as output:  # not a pipe, which a process of a hotplug script could keep open
        command = module_command(_RECREATE, *options)
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=output, stderr=output, cwd="/", start_new_session=True
        ) as process:
            try:
                started(identify(process.pid))  # it creates no domain without input
                _wait_for(process, config, interrupt)
            except BaseException:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                raise
        output.seek(0)
        lines = output.read().decode(errors="replace").splitlines()
    if process.returncode:
        raise HypervisorError(f"Cannot create a domain for the guest: {' '.join(lines) or 'libxl was killed.'}")
    return int(lines[-1])


def _wait_for(process: subprocess.Popen[bytes], config: str, interrupt: threading.Event) -> None:
    """Write `config` to the `process` that creates a shell, and wait until it exits. Raises HypervisorError at a
    timeout, or once `interrupt` is set.
    """
    assert process.stdin is not None, "it is a pipe"
    with contextlib.suppress(BrokenPipeError), process.stdin:  # the exit code shows the failure
        process.stdin.write(config.encode())
    deadline = time.monotonic() + TOOLSTACK_TIMEOUT
    while process.poll() is None:
        if time.monotonic() > deadline:
            raise HypervisorError(
                f"libxl has not created a domain for the guest within {TOOLSTACK_TIMEOUT:g} s. See the logs in "
                "/var/log/xen."
            )
        if interrupt.wait(POLL):
            raise HypervisorError("The creation of a domain for the guest was interrupted. No action is needed.")
