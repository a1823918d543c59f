"""The state file of a domain's output buffer, with which another process can unplug it after the primary has died.

RUN_DIR/xen/DOMID.output is written before any interface is redirected, and removed after the last filter. A process
that reads it in order to unplug the output holds the domain's lock.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from checkpointd.util import codec
from checkpointd.util.atomic import put_volatile
from checkpointd.util.domain_info import HostIdentity
from checkpointd.util.errors import HypervisorError


@dataclass(frozen=True, slots=True)
class PluggedInterface:
    """A guest's interface whose frames are redirected to the output buffer, as listed in the state file."""

    index: int  # identifies the interface; its name may be reused
    owns_clsact: bool  # checkpointd created its `clsact` qdisc, and so removes it


@codec.serializable
@dataclass(frozen=True, slots=True)
class OutputState:
    """The primary that buffers a guest's output, and whether another process may unplug it."""

    engine: HostIdentity  # the primary process, which may have died
    uuid: str  # of the guest
    name: str  # of the guest, for messages
    domid: int
    # True only while no secondary can have a replica: before the first plug(), and from just before unplug().
    may_unplug: bool
    links: dict[str, PluggedInterface] = field(default_factory=dict)  # by the interface's name


def path_of(run_dir: Path, domid: int) -> Path:
    return run_dir / "xen" / f"{domid}.output"


def store(path: Path, state: OutputState) -> None:
    """Write an output buffer's `state` to the file `path`, replacing it atomically. Raises HypervisorError."""
    try:
        put_volatile(path, codec.dumps(state) + b"\n")
    except OSError as error:
        raise HypervisorError(
            f"Cannot write {path}: {error.strerror}. The file is needed to unplug the guest's output after a crash. "
            "Free space on that file system, or use another --run-dir."
        ) from error


def load(path: Path) -> OutputState | None:
    """Read a state file; None if there is none. Raises HypervisorError if it is corrupt."""
    try:
        return codec.loads(OutputState, path.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, codec.CodecError) as error:
        raise HypervisorError(
            f"Cannot read {path}: {error}. Remove the file, and restart `checkpointd primary` for the guest."
        ) from error


def read_all(run_dir: Path) -> list[OutputState]:
    """Read the state files of all domains, sorted by domid. Raises HypervisorError if one is corrupt."""
    found = [load(path) for path in (run_dir / "xen").glob("*.output")]
    return sorted((state for state in found if state is not None), key=lambda state: state.domid)
