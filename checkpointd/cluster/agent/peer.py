"""Polls another host's agent for its report, and sends it wake-ups."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from checkpointd.cluster.reports import HostReport
from checkpointd.cluster.rpc import RpcClient
from checkpointd.ha import requests
from checkpointd.ha.schema import Host
from checkpointd.ha.term import HostId
from checkpointd.util import codec
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.threads import Poller

LINK_CHECK_INTERVAL: Final = 5.0  # s; the result is only displayed, because each request selects its own link


def digest(encoded: object) -> str:
    """Return the digest of a report's JSON values. An agent does not send a report whose digest the caller has."""
    return hashlib.sha256(json.dumps(encoded).encode()).hexdigest()


class Peer:
    """Polls the agent of another host for its report, in a dedicated thread.

    `on_change` is called in that thread after the first poll, and whenever the result changes. The result is the
    report, or the reason why there is none. `timeout` is in seconds. `interval` returns the seconds until the next
    poll, given whether the last one has succeeded.
    """

    def __init__(
        self,
        host: Host,
        caller: HostId,
        client: RpcClient,
        *,
        interval: Callable[[bool], float],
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
        self.failed_links: tuple[str, ...] = ()  # the addresses at which it does not reply, if it does at another
        self._link_checker = Poller(f"links-{host.name}", self._check_links, on_fatal)

    def start(self) -> None:
        self.poller.start()
        if self.host.fallbacks:
            self._link_checker.start()

    def notify(self) -> None:
        """Have the peer read etcd and this host's report now. If that fails, its next poll has the same effect."""
        self._notify = True
        self.poller.wake()

    def close(self) -> None:
        self.poller.stop()
        self._link_checker.stop()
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
        return self._interval(bool(self._digest))

    def _check_links(self) -> float:
        """Call the peer at each of its addresses, and update `failed_links`. Return the seconds until the next check.
        This has its own thread, because a failed link takes the entire timeout.
        """
        failed = [address for address in self.host.addresses if not self._replies_at(address)]
        is_up = len(failed) < len(self.host.addresses)
        # Once more, because the agent may have started between two calls.
        self.failed_links = tuple(address for address in failed if is_up and not self._replies_at(address))
        return LINK_CHECK_INTERVAL

    def _replies_at(self, address: str) -> bool:
        link = replace(self.host, address=address, fallbacks=())
        try:
            self._client.call(link, requests.Report(self._digest or ""), self._timeout)
        except CheckpointdError:
            return False
        return True

    def _fail(self, reason: str) -> None:
        if self._digest != "":
            self._digest = ""
            self._on_change(self, reason)
