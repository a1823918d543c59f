"""The note about one domain's held output, by which others can open that output once its engine is dead.

RUN_DIR/xen/DOMID.output lies beside the engine's state (hypervisor/xen/recovery/engine_state.py). The engine writes it
before it holds anything, and removes it once nothing of its work is left on the interfaces. Whoever reads it to open
output holds the domain's lock.
"""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING

from checkpointd.util.domain import HostIdentity
from checkpointd.util.errors import HypervisorError
from checkpointd.util.fs import make_private_directory

if TYPE_CHECKING:
    from pathlib import Path


@dataclass(frozen=True, slots=True)
class PluggedInterface:
    """One interface whose output was held."""

    index: int  # of the interface: a later one may have its name
    owns_clsact: bool  # the engine has made the qdisc `clsact` on it, and so removes it


@dataclass(frozen=True, slots=True)
class OutputState:
    """The content of a note: which engine holds the output of which guest, and whether others may open it."""

    engine: HostIdentity  # the process that holds the output, or held it until it died
    uuid: str  # of the guest
    name: str  # of the guest, for people
    domid: int
    # True only while no standby can have a replica: before output is held for the first time, and again before it opens
    # for good.
    may_unplug: bool
    links: dict[str, PluggedInterface] = field(default_factory=dict)  # by the interface's name


def path_of(run_dir: Path, domid: int) -> Path:
    return run_dir / "xen" / f"{domid}.output"


def store(path: Path, note: OutputState) -> None:
    """Write the note to its file, all of it or nothing. A power cut may lose it, because the domain is lost then, too.
    Raises HypervisorError.
    """
    temporary = path.with_name(f"{path.name}.new")
    try:
        make_private_directory(path.parent)
        temporary.write_text(json.dumps(asdict(note)) + "\n", encoding="utf-8")
        os.replace(temporary, path)
    except OSError as error:
        raise HypervisorError(
            f"{path} cannot be written ({error.strerror}), and without it nobody could open the guest's output after a "
            "crash: make room there, or choose another --run-dir"
        ) from error


def load(path: Path) -> OutputState | None:
    """Read a note. None: there is none. Raises HypervisorError if it is damaged."""
    try:
        fields = json.loads(path.read_text(encoding="utf-8"))
        links = {name: PluggedInterface(**link) for name, link in fields["links"].items()}
        return OutputState(**{**fields, "engine": HostIdentity(**fields["engine"]), "links": links})
    except FileNotFoundError:
        return None
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
        raise HypervisorError(
            f"{path} cannot be read ({error}): remove it, and start `checkpointd primary` for the guest again"
        ) from error


def read_all(run_dir: Path) -> list[OutputState]:
    """Read the notes of all domains, by domid. Raises HypervisorError if one is damaged."""
    found = [load(path) for path in (run_dir / "xen").glob("*.output")]
    return sorted((note for note in found if note is not None), key=lambda note: note.domid)
