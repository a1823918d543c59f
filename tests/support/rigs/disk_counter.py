"""Shows which disk writes the guest of a ClusterHost has."""

from __future__ import annotations

from contextlib import closing
from uuid import uuid4

from deploy.demos.cluster_rig import ClusterHost
from deploy.demos.kv import KvClient, UdpTransport
from deploy.demos.rig import COMMAND_LIMIT


def count_on(host: ClusterHost) -> int:
    """Increment a counter on the disk of the host's guest, and return it."""
    (info,) = host.hypervisor.domains()
    with closing(UdpTransport(str(info.config["address"]))) as transport:
        client = KvClient(transport, uuid4().hex[:8], timeout=COMMAND_LIMIT)
        value = int(client.incr("counter").value)
        assert not client.save("counter").error
    return value
