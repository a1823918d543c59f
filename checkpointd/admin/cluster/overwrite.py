"""Keeps the consent of --overwrite in effect on other hosts while its command runs (ha/consent.py)."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import ExitStack, suppress

from checkpointd.cluster.rpc import RpcClient
from checkpointd.daemon.waiting import Output
from checkpointd.ha import consent, requests
from checkpointd.ha.ownership import VolumeRecord
from checkpointd.ha.schema import Host
from checkpointd.util.closing import Closing
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import CheckpointdError


class Overwrite(Closing):
    """The leases of one command. Each is renewed by a thread, because the command blocks on etcd and on other hosts."""

    def __init__(self, rpc: RpcClient, output: Output) -> None:
        self._rpc, self._output = rpc, output
        self._closed = threading.Event()
        self._threads: list[threading.Thread] = []
        self._leases = ExitStack()

    def allow(self, host: Host, info: DomainInfo, consents: Sequence[VolumeRecord]) -> None:
        """Let one session overwrite these volumes of `host`, until close(). On the owner, a lease without volumes
        keeps Change.replaces in effect. Raises CheckpointdError.
        """
        self._rpc.call(host, requests.GrantConsent(info, tuple(consents)))
        self._leases.callback(self._withdraw, host, info.uuid, consents)
        renewal = requests.RenewConsent(info.uuid, tuple(consents))
        thread = threading.Thread(target=self._renew, args=(host, renewal), name="consent", daemon=True)
        thread.start()
        self._threads.append(thread)

    @property
    def is_pending(self) -> bool:
        """Whether a lease has been neither used nor lost."""
        return any(thread.is_alive() for thread in self._threads)

    def close(self) -> None:
        """End all leases, and warn of those that were not used. Idempotent."""
        self._closed.set()
        self._leases.close()
        for thread in self._threads:
            thread.join()

    def _renew(self, host: Host, renewal: requests.RenewConsent) -> None:
        while not self._closed.wait(consent.RENEWAL):
            with suppress(CheckpointdError):  # the next renewal may still be in time
                if not self._rpc.call(host, renewal):
                    return

    def _withdraw(self, host: Host, uuid: str, consents: Sequence[VolumeRecord]) -> None:
        with suppress(CheckpointdError):  # the lease is void without renewals
            if not self._rpc.call(host, requests.WithdrawConsent(uuid)):
                self._output.changed = True
            elif consents:
                self._output.warn(f"Not overwritten: {describe(host, consents)}. --overwrite ends with this command.")


def describe(host: Host, consents: Sequence[VolumeRecord]) -> str:
    """Name volumes of a host for the operator."""
    return f"{', '.join(each.path for each in consents)} on {host.name}"
