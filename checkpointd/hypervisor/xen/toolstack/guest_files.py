"""Finds the xl files in /etc/xen that belong to a guest, by comparing them with its configuration.

Xen does not record the file of a domain, and a name is no evidence: the file that has installed a guest, or an old
copy, has the same one.
"""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from checkpointd.hypervisor.xen.toolstack import config_diff, config_file
from checkpointd.hypervisor.xen.toolstack.conversion import string_in, values_in
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import HypervisorError, UsageError
from checkpointd.util.problem import Problem


@dataclass(frozen=True, slots=True)
class XlFile:
    """An xl configuration file, with the settings that identify its guest."""

    path: Path
    text: str  # bytes that are not UTF-8 are surrogates, so that they can be written back
    name: str
    uuid: str  # "": it sets none

    def names(self, guest: DomainInfo) -> bool:
        """Return whether the file has the guest's UUID, or its name and no UUID."""
        return self.uuid == guest.uuid if self.uuid else self.name == guest.name

    def differences(self, guest: DomainInfo) -> tuple[str, ...]:
        """Describe each setting, except the name, that a boot from this file would change. Raises nothing."""
        try:
            return config_diff.differences(guest.restore_config, config_file.parse(self.text, guest.uuid))
        except (HypervisorError, OSError, ValueError, KeyError, TypeError, AttributeError):  # no file may end the agent
            return (f"`xl -N create {shlex.quote(str(self.path))}` cannot parse it",)


def candidates(guest: DomainInfo) -> list[XlFile]:
    """Return the files from which the running `guest` may have been created, the most likely first. They are
    /etc/xen/*.cfg and the targets of the links in /etc/xen/auto. Raises UsageError.
    """
    auto = (config_file.DIRECTORY / "auto").resolve()
    found: dict[Path, XlFile] = {}  # by the target of any link
    linked = [target for each in auto.glob("*") if (target := Path(os.path.realpath(each))).parent != auto]
    for file in _read([*sorted(config_file.DIRECTORY.glob("*.cfg")), *sorted(linked)]):
        if file.names(guest) or _has_former_name(file, guest):
            if file.path.resolve().parent == auto:  # it would be removed as the guest's autostart
                raise UsageError(
                    f"{file.path} is stored in {auto}. Make it a regular file, and {auto} a separate directory."
                )
            found.setdefault(file.path.resolve(), file)
    return sorted(
        found.values(),
        key=lambda it: (not it.names(guest), not it.uuid, it.path.resolve() not in linked, it.path.stem != guest.name),
    )


def autostarts(guest: DomainInfo, own: XlFile | None) -> list[Path]:
    """Return the entries of /etc/xen/auto from which xendomains would start `guest`, or boot its volumes under its
    name. `own`: the guest's file, if it is known.
    """
    return [
        file.path
        for file in _read(sorted(config_file.DIRECTORY.glob("auto/*")))
        if file.uuid == guest.uuid
        or (own and file.text == own.text)
        or (file.name == guest.name and _has_volumes_of(file, guest))
        or _has_former_name(file, guest)
    ]


def edited(guests: Iterable[DomainInfo]) -> dict[str, Problem]:
    """Return by UUID a problem for each guest that has xl files on this host, none of which equals its definition in
    the cluster. If a file has the guest's UUID, those that only have its name do not count.
    """
    files, found = [*_read(sorted(config_file.DIRECTORY.glob("*.cfg")))], {}
    for guest in (each for each in guests if "xl" in each.config):
        named = [each for each in files if each.names(guest)]
        compared = {each.path: each.differences(guest) for each in [each for each in named if each.uuid] or named}
        if compared and all(compared.values()):
            path, changes = min(compared.items(), key=lambda each: len(each[1]))
            found[guest.uuid] = Problem(
                "config-not-applied",
                f"{path} differs from the definition that the cluster boots: {'; '.join(changes)}.",
                f"To apply it, run `checkpointd configure {shlex.join((guest.name, str(path)))} --restart` there. "
                "Otherwise update or remove the file.",
            )
    return found


def _read(paths: Iterable[Path]) -> Iterator[XlFile]:
    for path in paths:
        with suppress(OSError):  # a file that root cannot read starts no guest
            if path.is_file():
                values = values_in(text := path.read_text(encoding="utf-8", errors="surrogateescape"))
                yield XlFile(path, text, string_in(values, "name"), string_in(values, "uuid").lower())


def _has_former_name(file: XlFile, guest: DomainInfo) -> bool:
    """Return whether `file` defines `guest` under another name and without a UUID, as after `xl rename`. Only a
    writable volume shows that, because two guests can be equal in all other settings.
    """
    mentions = any(path in file.text for path in _volumes(guest.restore_config))  # saves running xl for each file
    return mentions and not file.uuid and not file.differences(guest)


def _has_volumes_of(file: XlFile, guest: DomainInfo) -> bool:
    """Return whether `file` has one of the guest's writable volumes, or neither of them has any."""
    try:
        configs = config_file.parse(file.text, guest.uuid), guest.restore_config
    except HypervisorError:
        return True  # it may start the guest once its error is corrected
    in_file, attached = ({*map(os.path.realpath, _volumes(each))} for each in configs)
    return bool(in_file & attached) or in_file == attached


def _volumes(config: str) -> list[str]:
    return [disk["pdev_path"] for disk in json.loads(config).get("disks", ()) if disk.get("readwrite")]
