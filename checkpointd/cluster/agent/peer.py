"""Polls another host's agent for its report, and sends it wake-ups."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable

from checkpointd.cluster.agent.poller import Poller
from checkpointd.cluster.reports import HostReport
from checkpointd.cluster.rpc import RpcClient
from checkpointd.ha import requests
from checkpointd.ha.schema import Host
from checkpointd.ha.term import HostId
from checkpointd.util import codec
from checkpointd.util.errors import CheckpointdError


def digest(encoded: object) -> str:
    """Return the digest of a report's JSON values. An agent does not send a report whose digest the caller has."""
    return hashlib.sha256(json.dumps(encoded).encode()).hexdigest()


class Peer:
    """Calls `on_change` in its thread after the first poll, and whenever the result differs from the previous one. The
    result is the report, or the reason why there is none. `interval` and `timeout` are in seconds.
    """

    def __init__(
        self,
        host: Host,
        caller: HostId,
        client: RpcClient,
        *,
        interval: float,
        timeout: float,
        on_change: Callable[[Peer, HostReport | str], None],
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        self.host = host
        self._caller, self._client = caller, client
        self._interval, self._timeout = interval, timeout
        self._on_change = on_change
        self._digest: str | None = None  # of the last report; "": the last poll has failed; None: there was none
        self._notify = False
        self.poller = Poller(f"peer-{host.name}", self._poll, on_fatal)

    def notify(self) -> None:
        """Have the peer read etcd and this host's report now. If that fails, its next poll has the same effect."""
        self._notify = True
        self.poller.wake()

    def close(self) -> None:
        self.poller.stop()
        self._client.disconnect(self.host)

    def _poll(self) -> float:
        try:
            if self._notify:
                self._notify = False
                self._client.call(self.host, requests.Wake(self._caller), self._timeout)
            encoded = self._client.call(self.host, requests.Report(self._digest or ""), self._timeout)
            if encoded is not None:
                report = codec.decode(HostReport, encoded, lenient=True)
                self._digest = digest(encoded)
                self._on_change(self, report)
        except CheckpointdError as error:
            self._fail(str(error))
        except codec.CodecError as error:
            self._fail(f"Its report is invalid: {error}. Upgrade the hosts to the same release.")
        return self._interval

    def _fail(self, reason: str) -> None:
        if self._digest != "":
            self._digest = ""
            self._on_change(self, reason)
