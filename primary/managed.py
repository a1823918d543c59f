"""Derives the engine of a cluster's guest from the ownership record, which the agent may change at any time.

One process serves one term. It checks that term under the record's lock before each write, and exits once it is over.
"""

from __future__ import annotations

import shlex
from dataclasses import replace

from checkpointd.daemon.config import PrimaryOptions
from checkpointd.daemon.options import SecondaryAddress
from checkpointd.ha.ownership import Ownership
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import OwnershipError, UsageError


def engine_options(options: PrimaryOptions, record: Ownership, name: str) -> PrimaryOptions:
    """Return the options for the guest `name`: unchanged in a pair, and with the record's standby in a cluster. Raises
    OwnershipError unless this host is the owner and has a standby, and UsageError for an unsafe option.
    """
    peer, guest = record.peer, shlex.quote(name)
    if record.arbiter is ArbiterKind.PAIR:
        return options
    if not record.is_owner or record.standby is None or peer is None:
        cause = "it has no standby" if record.is_owner else "another host owns it"
        raise OwnershipError(
            f"{name} belongs to the cluster, and {cause} in term {record.term}. The agent starts its primary. Check "
            f"`checkpointd status`, or run `checkpointd unprotect {guest}` to protect it in a pair."
        )
    if options.unsafe_disk or options.unsafe_output:
        raise UsageError(
            f"{name} belongs to the cluster, where only buffered output and replicated disks prevent a split brain. "
            "Remove --unsafe-output and --unsafe-disk."
        )
    secondary = SecondaryAddress(peer.host, peer.port, peer.bulk_port)
    return replace(options, secondary=secondary, on_peer_loss="block")


def cluster_term(record: Ownership) -> int:
    """Return the adopted term; 0: the guest is in a pair."""
    return record.term if record.arbiter is ArbiterKind.CLUSTER else 0


def require_term(record: Ownership, term: int) -> None:
    """Raise OwnershipError unless `term` is still that of the record."""
    if cluster_term(record) != term:
        raise OwnershipError(
            f"The cluster has changed the ownership of {record.display_name} since this primary was started. It exits, "
            "and the agent starts the next one. Check `checkpointd status`."
        )
