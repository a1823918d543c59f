"""Adjusts a stored libxl configuration to the guest's current size and to this host (pure)."""

from __future__ import annotations

import json

from checkpointd.hypervisor.base import PAGE_SIZE

SLACK = 1024  # KiB that libxl allows a domain beyond its target (LIBXL_MAXMEM_CONSTANT)


def with_memory_for(config: str, pages: int) -> str:
    """Raise the memory target in `config` (libxl's JSON) so that it covers `pages`, up to the configured maximum.

    libxl allows a domain only b_info.target_memkb plus SLACK. That is too little for a guest that has since ballooned
    up, or has not yet ballooned down. Also removes the domid, which may be in use on this host. Malformed input is
    returned unchanged, for xl to reject.
    """
    try:
        fields = json.loads(config)
        build = fields["b_info"]
        target = int(build["target_memkb"])
        needed = min(pages * PAGE_SIZE // 1024, int(build.get("max_memkb", target)))
        build["target_memkb"] = max(target, needed)
        fields["c_info"].pop("domid", None)
    except (ValueError, TypeError, KeyError, AttributeError):
        return config
    return json.dumps(fields, separators=(",", ":"))


def balloon_target(size: int, target: int, video: int, most: int) -> int:
    """Return the balloon target that keeps a domain at its present `size`, up to its maximum `most`. The existing
    `target` is kept if it differs only by rounding, libxl's slack and unused video RAM. `size` and `most` include the
    `video` RAM, and targets do not. All are in KiB.
    """
    if size - video - 2 * SLACK <= target <= size + 2 * SLACK:
        return target
    return (min(size, most or size) - video) // 1024 * 1024  # libxl needs a multiple of 1 MiB


def with_name(config: str, name: str) -> str:
    """Return `config` (libxl's JSON) with the domain name `name`. Malformed input is returned as is; xl rejects it."""
    try:
        fields = json.loads(config)
        fields["c_info"]["name"] = name
    except (ValueError, TypeError, KeyError):
        return config
    return json.dumps(fields, separators=(",", ":"))


def page_limit(config: str) -> int | None:
    """Return how many pages this configuration allows a domain, or None if it is malformed."""
    try:
        return (int(json.loads(config)["b_info"]["target_memkb"]) + SLACK) * 1024 // PAGE_SIZE
    except (ValueError, TypeError, KeyError):
        return None
