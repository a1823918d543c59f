"""The [[fence]] tables of the configuration file, which both daemons read.

[[fence]]
host = "192.0.2.1"
agent = "fence_ipmilan"
options = "/etc/checkpointd-alpha.fence"
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from checkpointd.daemon.units import BadValueError
from checkpointd.util.fence_device import FenceDevice, normalized_address

TABLE: Final = "fence"
KEYS: Final = ("host", "agent", "options")


def parse_device(table: object) -> FenceDevice:
    """Parse one [[fence]] table. Raises BadValueError, which repeats no value, because it might be a password."""
    if not isinstance(table, dict) or set(table) != set(KEYS):
        raise BadValueError(f"must have exactly the keys {', '.join(KEYS)}; the agent's options belong in their file")
    host, agent, options = (table[key] for key in KEYS)
    addresses = [normalized_address(each.strip()) for each in str(host).split(",")]
    if None in addresses:
        raise BadValueError("host must be an IP address in quotes, or several that are separated by commas")
    if not isinstance(agent, str) or agent.split() != [agent] or "\0" in agent:
        raise BadValueError("agent must be the name or path of a program, without arguments")
    files = options if isinstance(options, list) else [options]
    if not files or not all(isinstance(file, str) and file.startswith("/") and "\0" not in file for file in files):
        raise BadValueError("options must be the absolute path of a file, or a list of such paths")
    return FenceDevice(tuple(filter(None, addresses)), agent, tuple(map(Path, files)))
