"""Accepts a Xen release that was not tested in the lab, once it has passed the self-test on this host.

A pass is stored in the run directory, under a digest of Xen's build, its libraries and the backend's C code. So the
self-test is repeated after an upgrade of any of them, and after a boot, which may have changed dom0's kernel or Xen's
command line. A failure is not stored, because its cause may be temporary.
"""

from __future__ import annotations

import hashlib
import logging
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from checkpointd.hypervisor.xen import self_test
from checkpointd.hypervisor.xen.core import libraries, versions
from checkpointd.hypervisor.xen.core.lib import ffi, lib
from checkpointd.util.errors import HypervisorError
from checkpointd.util.fs import make_private_directory

log = logging.getLogger(__name__)

# The files of versions.SYSFS that identify a build. A Xen without a build ID still has the other three.
_BUILD: Final = ("version/extra", "properties/buildid", "properties/changeset", "compilation/compile_date")


def require(libs: Any, version: versions.XenVersion, run_dir: Path) -> None:
    """Raise HypervisorError unless the running Xen was tested in the lab or passes the self-test. Runs the self-test
    if no pass is stored, and stores its pass.
    """
    if version.tested:
        return
    try:
        passed = run_dir / "xen" / f"self-test-{identity(version)}"
        if passed.exists():
            return
        self_test.run(libs, version)
        make_private_directory(passed.parent)
        passed.touch()
    except (HypervisorError, OSError) as error:
        tested = " or ".join(f"{major}.{minor}" for major, minor in versions.TESTED)
        raise HypervisorError(
            f"Xen {version} is untested: it was not tested in the lab, and its self-test on this host failed. "
            f"{str(error).removesuffix('.')}. No guest is protected on this Xen. Fix the cause, and repeat the "
            f"self-test with `checkpointd check GUEST`. Otherwise install Xen {tested}."
        ) from error
    log.info("Xen %s was not tested in the lab, and has passed the self-test on this host.", version)


def identity(
    version: versions.XenVersion, sys_hypervisor: Path = versions.SYSFS, process: Path = libraries.SELF
) -> str:
    """Return a digest of Xen's build, its loaded libraries and the backend's C code, under which a pass of the
    self-test is stored. The libraries must be open. Raises OSError.
    """
    parts = [str(version).encode(), ffi.string(lib.CK_SOURCE_HASH)]
    for name in _BUILD:
        with suppress(OSError):
            parts.append((sys_hypervisor / name).read_bytes())
    parts += (content.read_bytes() for _, content in sorted(libraries.loaded(process).items()))
    return hashlib.sha256(b"".join(hashlib.sha256(part).digest() for part in parts)).hexdigest()
