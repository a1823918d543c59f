"""Adapts an older libxl configuration of a guest to the guest as it is now, and to this host. (Pure.)"""

from __future__ import annotations

import json

from checkpointd.hypervisor.base import PAGE_SIZE

SLACK = 1024  # KiB that libxl lets a domain have beyond its target (LIBXL_MAXMEM_CONSTANT)


def with_memory_for(config: str, pages: int) -> str:
    """Change `config`, an older JSON of libxl's, so that the guest can be built with the `pages` that it has now.

    Libxl gives a domain only its target (b_info.target_memkb, and SLACK). That is too little for a guest that was
    ballooned up since, or has not come down to its target yet. The maximum stays. A domid is removed, because another
    domain may have it here. Text that is no such JSON is returned as it is, for xl to complain of.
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


def with_name(config: str, name: str) -> str:
    """Change the name in `config`. Text that is no such JSON is returned as it is, for xl to complain of."""
    try:
        fields = json.loads(config)
        fields["c_info"]["name"] = name
    except (ValueError, TypeError, KeyError):
        return config
    return json.dumps(fields, separators=(",", ":"))


def page_limit(config: str) -> int | None:
    """Return how many pages a domain may have by this configuration. None: it is not one of libxl's."""
    try:
        return (int(json.loads(config)["b_info"]["target_memkb"]) + SLACK) * 1024 // PAGE_SIZE
    except (ValueError, TypeError, KeyError):
        return None
