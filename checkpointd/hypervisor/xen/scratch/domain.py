"""Scratch domains: small, short-lived domains without disks or NICs, on which checkpointd tests this host's Xen.

A /bin/sh process runs `xl create`, waits for the end of its input, and runs `xl destroy`. So the domain is also
destroyed if its owner is killed. If sh is killed too, the creation of the next scratch domain destroys the orphan. A
domain's UUID identifies its owner (core/temporary.py).
"""

from __future__ import annotations

import select
import shlex
import subprocess
import tempfile
import threading
import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from typing import Any, Final

from checkpointd.hypervisor.xen.core import temporary
from checkpointd.hypervisor.xen.core.lib import each_domain, ffi
from checkpointd.hypervisor.xen.toolstack.lifecycle import AS_UNIT
from checkpointd.util.errors import HypervisorError

MEMORY: Final = 16  # MiB; enough for libxl's builder and for the program of the self-test
TIMEOUT: Final = 60.0  # s for xl to create or destroy the domain; it takes under a second, and longer on a busy host
_CREATED: Final = "created"
# Logs that have the domain's name, and would therefore accumulate.
_LOGS: Final = ("/var/log/xen/qemu-dm-{}.log", "/var/log/xen/qemu-probe-{}.log", "/var/log/xen/console/guest-{}.log")


class ScratchDomain:
    """One small, short-lived domain on which checkpointd tests Xen. It is created paused. Not thread-safe."""

    def __init__(self, libs: Any, kernel: bytes, settings: Mapping[str, str | int], *, unit: bool = False) -> None:
        """Start to create the domain, without waiting. `kernel`: an ELF file with a PVH entry point. `settings`: of
        xl.cfg(5), with at least `type` and `vcpus`, from which xl sizes the paging pool. `unit`: run xl as a separate
        systemd unit. Raises HypervisorError.
        """
        self._libs = libs
        self.handle = temporary.new_handle(temporary.Kind.SCRATCH)  # the UUID
        pid, _, serial = temporary.owner_of(self.handle)
        self._name = f"checkpointd-scratch-{pid}-{serial}"
        self._deadline = time.monotonic() + TIMEOUT
        try:
            with ExitStack() as undo:
                image = undo.enter_context(tempfile.TemporaryFile())
                image.write(kernel)
                image.flush()
                self._errors = undo.enter_context(tempfile.TemporaryFile())  # not a pipe, which QEMU could keep open
                script = self._script(f"/proc/{pid}/fd/{image.fileno()}", settings)
                self._shell = subprocess.Popen(
                    (*(AS_UNIT if unit else ()), "/bin/sh", "-c", script),
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=self._errors,
                    bufsize=0,
                    cwd="/",
                    start_new_session=True,  # Ctrl-C must not end it
                )
                self._files = undo.pop_all()
        except OSError as error:
            raise HypervisorError(f"Cannot create a scratch domain: {error}.") from error

    def _script(self, kernel: str, settings: Mapping[str, str | int]) -> str:
        """Return the sh script that creates the domain, waits for the end of its input, and destroys the domain. It
        contains no variables, which systemd would expand.
        """
        config = {"name": self._name, "uuid": str(uuid.UUID(bytes=self.handle)), "memory": MEMORY, **settings}
        if settings["type"] == "hvm":  # the kernel also takes the place of the firmware, which need not be installed
            config |= {"firmware_override": kernel, "bios_path_override": kernel, "vga": "none", "vnc": 0}
        else:
            config["kernel"] = kernel
        lines = (f'{key}="{value}"' if isinstance(value, str) else f"{key}={value}" for key, value in config.items())
        create = shlex.join(("xl", "create", "-q", "-p", "-e", "/dev/null", *lines))  # -e: no monitor process
        return "; ".join(
            (
                "trap '' PIPE",  # the owner may have exited before the echo
                *(f"xl destroy {domid} >/dev/null 2>&1" for domid in self._orphans()),
                f"{create} </dev/null >&2 && echo {_CREATED} || echo failed",
                "read line",
                f"xl destroy {self._name} >&2",
                shlex.join(("rm", "-f", *(log.format(self._name) for log in _LOGS))),
            )
        )

    def _orphans(self) -> Iterator[int]:
        """Yield the domid of each scratch domain whose owner has exited."""
        return (domid for domid, handle in self._all() if temporary.is_orphan(handle))

    def _all(self) -> Iterator[tuple[int, bytes]]:
        for info in each_domain(self._libs, temporary.Kind.SCRATCH):
            yield int(info.domain), bytes(ffi.buffer(info.handle))

    def wait(self) -> int:
        """Wait until the domain exists, and return its domid. Call this once. Raises HypervisorError, at the latest
        TIMEOUT seconds after the creation has started.
        """
        assert self._shell.stdout is not None, "it is a pipe"
        poll = select.poll()
        poll.register(self._shell.stdout, select.POLLIN)
        if not poll.poll(max(0.0, self._deadline - time.monotonic()) * 1000):
            raise HypervisorError(f"xl has not created a scratch domain within {TIMEOUT:g} s.")
        if self._shell.stdout.readline().decode(errors="replace").strip() != _CREATED:
            self._errors.seek(0)
            cause = " ".join(self._errors.read().decode(errors="replace").split()) or "xl was killed"
            raise HypervisorError(f"xl cannot create a scratch domain of {MEMORY} MiB: {cause.removesuffix('.')}.")
        for domid, handle in self._all():
            if handle == self.handle:
                return domid
        raise HypervisorError(f"xl has created the scratch domain {self._name}, but Xen lists none with its UUID.")

    def close(self, *, wait: bool = False) -> None:
        """Destroy the domain, even if it is still being created. With `wait`, wait up to TIMEOUT seconds for that."""
        for file in (self._shell.stdin, self._shell.stdout, self._files):
            assert file is not None, "both are pipes"
            file.close()
        if wait:
            with suppress(subprocess.TimeoutExpired):
                self._shell.wait(TIMEOUT)
        if self._shell.poll() is None:
            threading.Thread(target=self._shell.wait, name="reaper", daemon=True).start()
