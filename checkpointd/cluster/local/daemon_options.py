"""The options with which the agent starts this host's daemons."""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from checkpointd.cluster.local.services import variables
from checkpointd.daemon import host_config, options
from checkpointd.daemon.config import PER_GUEST, SecondaryOptions
from checkpointd.ha.schema import Host
from checkpointd.util.errors import UsageError

# The secondary's default in a cluster. It exceeds the primary's, so that a cut link leaves the guest where it is.
PEER_TIMEOUT: Final = "2500ms"


class DaemonOptions:
    """Derives the daemons' options from this host's entry in etcd, which the observer keeps current in `host`."""

    def __init__(self, run_dir: Path, state_dir: Path, host: Host, config: Path | None) -> None:
        """`config` is the daemons' configuration file, or None for the default."""
        self.host = host
        # The options of both daemons. The agent serves their metrics.
        self.common = {
            "run-dir": str(run_dir),
            "state-dir": str(state_dir),
            "namespace": host.name,
            "no-metrics": "yes",
            **({"config": str(config)} if config else {}),
        }
        is_configured = "secondary" in host_config.configured("peer-timeout", config) or any(
            os.environ.get(name) for name in variables({"peer-timeout": ""})
        )
        self._secondary_defaults = {} if is_configured else {"peer-timeout": PEER_TIMEOUT}

    @property
    def environment(self) -> dict[str, str]:
        """The agent's environment, with the common options as variables."""
        return os.environ | variables(self.common)

    def for_engine(self) -> dict[str, str]:
        """Return the options that the agent passes to every primary. They override the host's configuration file with
        safe values, because a primary in a cluster would refuse to start with an option such as --unsafe-disk.
        """
        return {**self.common, "on-peer-loss": "block", "unsafe-disk": "no", "unsafe-output": "no"}

    def for_secondary(self) -> dict[str, str]:
        """Return the options that the agent passes to the secondary."""
        host = self.host
        return {
            **self.common,
            "listen": ",".join(host.addresses),
            "control-port": str(host.control_port),
            "bulk-port": str(host.bulk_port),
            **self._secondary_defaults,
        }

    def secondary_configuration(self) -> SecondaryOptions:
        """Return the options with which the secondary starts. Raises UsageError."""
        environment = os.environ | variables(self.for_secondary())
        return host_config.load(SecondaryOptions, argparse.Namespace(), environment)


def per_guest(uuid: str, given: Mapping[str, str]) -> Mapping[str, str]:
    """Return a guest's options `given` unchanged. They come from etcd or another host, so raise UsageError if one is
    not in PER_GUEST, and thus may be set only by this host's own configuration.
    """
    if refused := sorted(given.keys() - map(options.name_of, PER_GUEST)):
        raise UsageError(
            f"The guest's options were not applied, because only a host's own configuration may set {refused}. Find "
            f"out what has written them to etcd, and remove them with `checkpointd protect {uuid}`."
        )
    return given


def with_overrides(settings: Mapping[str, str], overrides: Mapping[str, str]) -> Mapping[str, str]:
    return {**settings, options.OVERRIDES: json.dumps(dict(overrides))} if overrides else settings
