"""Errors that are shown to a person, each with the exit code of the process that ends by it.

The docstring of a class says what it means; its message says what is wrong and what to do.
Codes: 0 all well, 1 ended degraded (see the message), 2 wrong usage, 3-99 one each as below,
128+n ended by signal n. `checkpointd --help` prints this table; a test keeps it unique.
"""

from __future__ import annotations

from typing import ClassVar, Final

# What helps against a compiled half that is missing, or of another release than the rest.
REINSTALL_HINT: Final = (
    "install checkpointd again, as docs/guide/install.md says (for development in a checkout: deploy/setup)"
)


class CheckpointdError(Exception):
    """Something a person must know; str() is one sentence of what is wrong and what to do."""

    exit_code: ClassVar[int] = 1


class UsageError(CheckpointdError):
    """Wrong arguments or configuration; the message lists every fault at once."""

    exit_code = 2


class HypervisorError(CheckpointdError):
    """The hypervisor is missing, unsuitable, or a call to it failed."""

    exit_code = 3


class NoSuchDomainError(HypervisorError):
    """No domain with that domid or UUID lives here."""

    exit_code = 4


class DomainBusyError(HypervisorError):
    """Another engine protects this domain."""

    exit_code = 5


class HostLostError(HypervisorError):
    """The process or machine that runs the guest is gone."""

    exit_code = 6


class KeyFileError(CheckpointdError):
    """A key is missing, malformed, or readable by others than its owner."""

    exit_code = 7


class WireError(CheckpointdError):
    """The peer broke the protocol, or cannot be reached."""

    exit_code = 8


class RefusedError(CheckpointdError):
    """The secondary refused: another term runs this guest, or another engine protects it."""

    exit_code = 9


class StreamError(CheckpointdError):
    """A stream is malformed; the message says where."""

    exit_code = 10


class NativeError(CheckpointdError):
    """The compiled hot path is missing, stale, fails its self-test, or a kernel was demanded that this CPU lacks."""

    exit_code = 11


class StateError(CheckpointdError):
    """What was written to stable storage cannot be read back, or not be written."""

    exit_code = 12


class FenceError(CheckpointdError):
    """The other side could not be fenced, so nothing was activated."""

    exit_code = 13


class ProtectionLostError(CheckpointdError):
    """Protection was given up; the guest goes on running unprotected or held, as the message says."""

    exit_code = 14


class UnsupportedGuestError(HypervisorError):
    """The guest cannot be protected as it is: its type, its devices or its configuration would have to change."""

    exit_code = 15


class DirtyLogLostError(HypervisorError):
    """The engine does not see any more which of the guest's pages change; another one, begun anew, does."""

    exit_code = 16


class DaemonError(CheckpointdError):
    """A daemon of this machine does not answer, or this user may not ask it."""

    exit_code = 17


class VolumeError(CheckpointdError):
    """A volume cannot be used: it is missing, in use, or belongs to another guest."""

    exit_code = 18


class VolumeSizeError(HypervisorError):
    """A volume of the secondary is smaller than the guest's disk. The primary retries until it has been grown."""

    exit_code = 21

    @classmethod
    def of(cls, path: str, size: int, disk: str, needed: int) -> VolumeSizeError:
        """Return the error for the volume `path` of `size` bytes, whose `disk` has `needed` bytes."""
        return cls(
            f"{path} on the secondary has {size} bytes, but the guest's disk {disk} needs {needed}. Grow it there: "
            f"`lvextend --size {needed}b {path}`, or for a raw file `fallocate --length {needed} {path}`"
        )


class OwnershipError(CheckpointdError):
    """The guest may not run on this host: another host may have newer data, or may start it."""

    exit_code = 19


class SplitBrainError(CheckpointdError):
    """Both hosts have data of the guest that the other does not have. Nothing was overwritten."""

    exit_code = 20


class EngineStalledError(CheckpointdError):
    """The engine was stuck and ended itself, so that its guest runs on; the guest's output stays held."""

    exit_code = 70  # EX_SOFTWARE of sysexits(3): the engine itself is at fault
