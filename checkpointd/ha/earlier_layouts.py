"""Converts ownership records and etcd values in the earlier layouts of state version 1 (util/state_file.py). Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from checkpointd.ha.ownership import NO_GENERATION, TRACKED, VolumeContent

# Of each disk from a layout that identifies disks only by their names. All hosts must choose the same one, and it must
# not be empty, which would match a disk that the other host does not have.
_DISK_ID: Final = "0" * 16
_REMOVED_OPTIONS: Final = ("checkpoint-buffer", "delta-cache", "max-precopy-iterations")
_ADDED: Final = {
    "generation": "",
    "up_to_date": False,
    "up_to_date_epoch": 0,
    "ungated_domain": "",
    "not_contained_in": "",
}


def ownership(members: dict[str, Any]) -> dict[str, Any]:
    """Convert an ownership record. A consent that cannot be checked any more is void."""
    record = _ADDED | members["record"]
    volumes = record["volumes"] = [_volume(each) for each in record["volumes"]]
    if "removed_disks" not in record:  # a removed disk was only marked as unknown, beside those of the guest
        unknown = [each["disk"] for each in volumes if each["disk"] and each["content"] == VolumeContent.UNKNOWN]
        has_others = any(each["content"] in TRACKED for each in volumes)
        record["removed_disks"] = dict.fromkeys(unknown if has_others else (), NO_GENERATION)
    # The consent of an agent has ended with its process.
    accepted = record.get("accepted_volumes", {}).items()
    record["accepted_volumes"] = {disk: each for disk, each in accepted if each.pop("agent", None) is None}
    if record["failover"] and record["failover"]["phase"] == "feeding":
        record["failover"]["phase"] = "restoring"
    return members | {"record": record}


def _volume(members: dict[str, Any]) -> dict[str, Any]:
    members.pop("discarded", None)  # its checksum was computed differently
    disk_id = _DISK_ID if members["content"] in TRACKED else ""
    return {"disk_id": disk_id, "generation": "", "expendable": None} | members


def guest_options(options: Mapping[str, str]) -> Mapping[str, str]:
    """Return a guest's options from etcd, without those that no longer exist."""
    return {name: value for name, value in options.items() if name not in _REMOVED_OPTIONS}


def shutdown(request: str) -> str:
    """Return a guest's shutdown request from etcd. A forced stop becomes a clean one, because its command has ended."""
    return "stop" if request == "destroy" else request
