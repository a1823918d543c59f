"""The errors that are shown to the operator. A message gives what happened, the consequence and the command to run.

An error has an exit code other than 1 only if a systemd unit or a script acts on it (docs/guide/scripting.md). Its
docstring then appears in the reference. Each class of this module has its own problem code, which identifies it in a
daemon's reply.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Sequence
from typing import ClassVar, Final

from checkpointd.util.problem import Problem, ProblemCode

# The directory of the documents, for messages: that of a checkout, or of the Debian package.
DOCS: Final = "docs" if os.path.isdir(f"{os.path.dirname(__file__)}/../../docs") else "/usr/share/doc/checkpointd"
# The remedy for a native library that is missing or of another release.
REINSTALL_HINT: Final = f"Reinstall checkpointd ({DOCS}/guide/install.md). In a development checkout, run deploy/setup."
BUG_HINT: Final = "Report this as a bug, with the archive from `checkpointd diagnose`."


class Terminated(SystemExit):
    """A command has received SIGTERM or SIGHUP."""

    code: int  # 128 + the signal's number


class CheckpointdError(Exception):
    """The result is degraded, or the failure has no dedicated exit code; see the message."""

    exit_code: ClassVar[int] = 1
    problem_code: ClassVar[ProblemCode] = "command-failed"  # see problem_of()


class UsageError(CheckpointdError):
    """The arguments or the configuration are invalid; the message lists all errors."""

    exit_code = 2
    problem_code = "usage-error"


class HypervisorError(CheckpointdError):
    """The hypervisor is missing or unsupported, or a call to it failed."""

    problem_code: ClassVar[ProblemCode] = "hypervisor-error"


class NoSuchDomainError(HypervisorError):
    """No domain with that name, domid or UUID exists on this host."""

    exit_code = 4
    problem_code = "no-such-domain"


ENGINE_ATTACHED_HINT = (
    "Wait for `checkpointd check --estimate` or `checkpointd save` to finish, or stop the guest's primary."
)


class DomainBusyError(HypervisorError):
    """Another engine protects this domain."""

    problem_code = "engine-attached"


class HostLostError(HypervisorError):
    """The process or machine that runs the guest is gone."""

    problem_code = "host-lost"


class KeyFileError(CheckpointdError):
    """A key is missing, malformed, or accessible to other users."""

    problem_code = "key-file-error"


class WireError(CheckpointdError):
    """The peer is unreachable, or violated the protocol."""

    problem_code = "wire-error"


class RefusedError(CheckpointdError):
    """The secondary refused the guest: it has failed over, or another primary protects it."""

    exit_code = 9
    problem_code = "refused"


class StreamError(CheckpointdError):
    """A migration stream is malformed; the message gives the position."""

    problem_code = "stream-error"


class NativeError(CheckpointdError):
    """The native library is missing, stale or faulty, or this CPU does not support the requested SIMD
    implementation.
    """

    problem_code = "native-error"


class StateError(CheckpointdError):
    """State on stable storage cannot be read or written."""

    problem_code = "state-error"


class ProtectionLostError(CheckpointdError):
    """Protection was aborted. The guest continues unprotected, possibly with its output blocked; see the message."""

    exit_code = 14
    problem_code = "not-protected"


class UnsupportedGuestError(HypervisorError):
    """The guest's type, devices or configuration are not supported."""

    exit_code = 15
    problem_code = "unsupported-settings"


class DaemonError(CheckpointdError):
    """A local daemon does not respond, or this user may not access it."""

    exit_code = 17
    problem_code = "daemon-error"


class VolumeError(CheckpointdError):
    """A volume cannot be used: it is missing, in use, or belongs to another guest."""

    problem_code: ClassVar[ProblemCode] = "volume-error"


class VolumeReadError(VolumeError):
    """An I/O error on either host has prevented the comparison of two volumes. The primary retries."""

    problem_code = "storage"


class VolumeSizeError(HypervisorError):
    """A volume of the secondary is smaller than the guest's disk. The primary retries until it has been grown."""

    problem_code = "disks-unusable"

    @classmethod
    def of(cls, path: str, size: int, disk: str, needed: int) -> VolumeSizeError:
        """Return the error that the volume `path` has only `size` bytes, but the guest's `disk` has `needed` bytes."""
        return cls(
            f"{path} on the secondary has {size} bytes, but the guest's disk {disk} needs {needed}. Grow it there: "
            f"`lvextend --size {needed}b {path}`, or for a raw file `fallocate --length {needed} {path}`."
        )


class OwnershipError(CheckpointdError):
    """The guest may not run on this host: another host may have newer data, or may start it."""

    exit_code = 19
    problem_code = "ownership-error"


class SplitBrainError(CheckpointdError):
    """Both hosts have data of the guest that the other does not have. Nothing was overwritten."""

    exit_code = 20
    problem_code = "split-brain"


class ClusterError(CheckpointdError):
    """etcd or another host of the cluster is unreachable, or has refused the request."""

    exit_code = 22
    problem_code = "cluster-error"


class WrongHostError(CheckpointdError):
    """The command must be run on another host; the message names the host and the command."""

    exit_code = 30
    problem_code = "wrong-host"

    @classmethod
    def of(cls, guest: str, role: str, host: str, words: Sequence[str]) -> WrongHostError:
        """Return the error that the command line `words` must run on `host`, the guest's owner or standby (`role`)."""
        return cls(
            f"This command works only on the {role} of {guest}. Nothing was changed. Run on {host}: `checkpointd "
            f"{shlex.join(words)}`"
        )


class RestartPendingError(CheckpointdError):
    """An option was stored, and takes effect only after a restart."""

    problem_code = "restart-pending"


class DrillFailedError(CheckpointdError):
    """The drill has failed: a failover of the guest may not work."""

    exit_code = 23
    problem_code = "drill-failed"


class DrillAbortedError(CheckpointdError):
    """The drill was refused or aborted, so it has no result."""

    exit_code = 24
    problem_code = "drill-aborted"


BY_CODE: Final[dict[str, type[CheckpointdError]]] = {
    kind.problem_code: kind
    for kind in list(globals().values())
    if isinstance(kind, type) and issubclass(kind, CheckpointdError)
}


def cluster_install_hint(package: str) -> str:
    """Return a hint on how to install a cluster dependency: Debian's `package`, or with pip in a virtualenv."""
    if sys.prefix == sys.base_prefix:
        return f"Run `apt install {package}`."
    return f"In checkpointd's source directory, run `{shlex.quote(sys.prefix)}/bin/pip install '.[cluster]'`."


def problem_of(error: CheckpointdError) -> Problem:
    """Return an error as a Problem, with the code of its class."""
    return Problem(error.problem_code, str(error))
