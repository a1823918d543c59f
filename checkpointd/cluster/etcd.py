"""Sends transactions to an etcd cluster, through etcd3gw (2.0 and later) and etcd's JSON gateway.

etcd3gw addresses one member, and its release 2.0 has no working timeout. This module adds timeouts, rotation among the
members, and errors that name their cause. Reads are transactions too, because only those return the cluster ID.

A transaction that fails on one member is repeated on the next, although the first may still apply it. So every write
must be conditional, and its caller must decide by the values that it reads back.
"""

from __future__ import annotations

import base64
import ipaddress
import json
import re
import socket
import ssl
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import Any, Final, TypeAlias
from urllib.parse import urlsplit

from checkpointd.cluster.membership import CA_CERTIFICATE, CLIENT_CERTIFICATE, CLIENT_KEY
from checkpointd.daemon.options import ip_host
from checkpointd.util.closing import Closing
from checkpointd.util.codec import one_line, serializable
from checkpointd.util.errors import ClusterError, UsageError, cluster_install_hint
from checkpointd.util.problem import Problem, ProblemCode

CLIENT_PORT: Final = 2379
TIMEOUT: Final = 1.0  # s per member; a request takes tens of milliseconds, and a failover may be waiting for it
_SLOW_FACTOR: Final = 3  # the last attempt gets this many timeouts, so that an overloaded etcd still makes progress
_RETRY_DELAY: Final = 0.2  # s between two rounds over all members; an election takes 1 to 2 s
_CONNECTIONS: Final = 32  # kept open per member, for concurrent compare-and-swaps
_OUT_OF_RANGE: Final = 11  # the gRPC status of a read at a compacted or future revision
_ACTIVE_PEER: Final = re.compile(rb'\netcd_network_active_peers\{[^}]*Remote="([0-9a-f]+)"[^}]*\} 1(?=\n)')

UNREACHABLE: Final = "etcd-unreachable"
NO_QUORUM: Final = "no-quorum"
CERTIFICATE: Final = "etcd-certificate"
NO_SPACE: Final = "etcd-no-space"
REFUSED: Final = "etcd-refused"
RESTORED: Final = "etcd-restored"

ALLOW_HINT: Final = "For a new address, run `systemctl set-property etcd IPAddressAllow=ADDRESS` on each member."

# The summary and the hint of each code. If the members fail in different ways, the first code here is reported.
_EXPLANATIONS: Final[dict[ProblemCode, tuple[str, str]]] = {
    NO_SPACE: ("etcd has exceeded its quota, and refuses writes", "See `checkpointd runbook etcd-no-space`."),
    NO_QUORUM: ("etcd has no quorum", "Start the other members (`systemctl start etcd`), or repair their network."),
    CERTIFICATE: (
        "The TLS connection to etcd failed",
        "Check this host's clock, and pass its bundle to `checkpointd cluster join`.",
    ),
    REFUSED: ("etcd refused the request", "Check the URLs, and run `journalctl -u etcd` on the members."),
    UNREACHABLE: (
        "etcd is unreachable",
        "Check the URLs and the network, and run `systemctl status etcd` on the members: most of them must run. "
        + ALLOW_HINT,
    ),
}

Clause: TypeAlias = dict[str, Any]  # a condition or an operation, in the gateway's JSON form


class EtcdError(ClusterError):
    """A request to etcd has failed. If it was a write, it may still be applied."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(str(problem))
        self.problem = problem


class ForeignClusterError(EtcdError):
    """The only replies came from an etcd cluster with another ID than the expected one."""

    def __init__(self, cluster_id: str, expected: str) -> None:
        super().__init__(restored(cluster_id, expected))
        self.cluster_id = cluster_id


class RevisionError(EtcdError):
    """The requested revision was compacted, or does not exist yet."""


def restored(cluster_id: str, expected: str) -> Problem:
    return Problem(
        RESTORED,
        f"etcd has the cluster ID {cluster_id} instead of {expected}, so it was restored or rebuilt. Running guests "
        "continue, but none can fail over.",
        "Run `checkpointd cluster rebuild` on one host.",
    )


def parse_endpoints(text: str) -> tuple[str, ...]:
    """Return the URLs in a comma-separated list, each as SCHEME://IP:PORT. Raises UsageError, or its HostNameError."""
    urls = []
    for given in text.split(","):
        try:
            url = urlsplit(given.strip())
            host, port = url.hostname, url.port or CLIENT_PORT
        except ValueError:
            host = None
        if not host or url.scheme not in ("http", "https") or url.path.strip("/") or url.query or url.username:
            raise UsageError(f"{given!r} is not the URL of an etcd member. Use the form https://IP:{CLIENT_PORT}.")
        host = ip_host(host)
        if url.scheme == "http" and not is_loopback(host):
            raise UsageError(
                f"{given} is not encrypted, and write access to etcd controls every host. Use https:// with "
                "client certificates (`checkpointd cluster certificates`). http:// is allowed only on loopback."
            )
        urls.append(f"{url.scheme}://{f'[{host}]' if ':' in host else host}:{port}")
    return tuple(dict.fromkeys(urls))


def is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


# -------------------------------------------------------------------- conditions and operations


def _base64(data: str | bytes) -> str:
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode("ascii")


def _keys(key: str) -> Clause:
    """Return the fields of an etcd request that select `key`, or all keys below it if it ends with a slash."""
    if key.endswith("/"):
        return {"key": _base64(key), "range_end": _base64(key[:-1] + chr(ord("/") + 1))}
    return {"key": _base64(key)}


def equals(key: str, value: bytes | None) -> Clause:
    """Return the condition that `key` has `value`, or if `value` is None, that `key` does not exist."""
    if value is None:
        return {**_keys(key), "target": "CREATE", "result": "EQUAL", "create_revision": 0}
    return {**_keys(key), "target": "VALUE", "result": "EQUAL", "value": _base64(value)}


def exists(key: str) -> Clause:
    return {**_keys(key), "target": "CREATE", "result": "GREATER", "create_revision": 0}


def unmodified(key: str, revision: int) -> Clause:
    """The condition that `key`, or any key below it if it ends with a slash, was not written after `revision`."""
    return {**_keys(key), "target": "MOD", "result": "LESS", "mod_revision": revision + 1}


def get(key: str, **options: int) -> Clause:
    """The operation that reads `key`, or all keys below it if it ends with a slash. `options`: of RangeRequest."""
    return {"request_range": {**_keys(key), **options}}


def put(key: str, value: bytes, **options: str | bool) -> Clause:
    """The operation that writes `value` to `key`. `options` are fields of etcd's PutRequest."""
    return {"request_put": {**_keys(key), "value": _base64(value), **options}}


def delete(key: str) -> Clause:
    return {"request_delete_range": _keys(key)}


@dataclass(frozen=True, slots=True)
class Range:
    """The keys and values that one get() operation of a transaction has read."""

    values: Mapping[str, bytes]
    count: int  # of the selected keys, before any filter by revision


@dataclass(frozen=True, slots=True)
class Reply:
    cluster_id: str  # in hexadecimal, as etcdctl prints it
    member_id: str  # of the member that has replied, likewise
    revision: int
    succeeded: bool  # all conditions were true
    ranges: Sequence[Range]  # one for each get() that was executed


def _reply(document: Any) -> Reply:
    """Decode the gateway's JSON, which omits false, zero and empty members, and has numbers as strings."""
    ranges = [each["response_range"] for each in document.get("responses", ()) if "response_range" in each]
    return Reply(
        f"{int(document['header']['cluster_id']):x}",
        f"{int(document['header']['member_id']):x}",
        int(document["header"]["revision"]),
        document.get("succeeded", False),
        [Range(dict(map(_key_value, each.get("kvs", ()))), int(each.get("count", 0))) for each in ranges],
    )


def _key_value(pair: Mapping[str, str]) -> tuple[str, bytes]:
    return base64.b64decode(pair["key"]).decode(errors="replace"), base64.b64decode(pair.get("value", ""))


# -------------------------------------------------------------------- one member


@serializable
@dataclass(frozen=True, slots=True)
class MemberHealth:
    url: str
    _: KW_ONLY
    healthy: bool  # it responds, belongs to the expected cluster, and has a leader
    leader: bool = False
    problem: Problem | None = None  # why it is not healthy


@dataclass(frozen=True, slots=True)
class Voter:
    """A member that counts for the quorum, with the URLs that it advertises."""

    name: str  # its peer URL, until it has started for the first time
    peer_urls: Sequence[str]
    client_urls: Sequence[str]


class EndpointError(Exception):
    """A request to one member of etcd has failed."""

    def __init__(self, code: ProblemCode, detail: str, *, slow: bool = False) -> None:
        super().__init__(detail)
        self.code = code
        self.slow = slow  # it has accepted the connection, and has not replied in time


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


class Endpoint:
    """The connections to one etcd member. Thread-safe. Requests raise EndpointError, after at most `timeout` s."""

    def __init__(self, url: str, certificates: Path | None, timeout: float) -> None:
        try:
            from etcd3gw.client import Etcd3Client
            from etcd3gw.exceptions import Etcd3Exception
            from requests.adapters import HTTPAdapter
        except ImportError as error:
            raise ClusterError(
                f"The cluster needs the Python module {error.name}. {cluster_install_hint('python3-etcd3gw')}"
            ) from error

        class TimeoutAdapter(HTTPAdapter):
            def send(self, request: Any, *args: Any, **options: Any) -> Any:
                return super().send(request, *args, **{**options, "timeout": timeout})

        parts = urlsplit(url)
        self.url = url
        self._address = (parts.hostname or "", parts.port or CLIENT_PORT)
        self._tls = parts.scheme == "https"
        self._certificates = certificates
        self._timeout = timeout
        self._library_error = Etcd3Exception
        self._client: Any = Etcd3Client(*self._address, protocol=parts.scheme, api_path="/v3/")
        session = self._client.session
        session.trust_env = False  # no proxy, .netrc or CA bundle from the environment
        session.mount(f"{parts.scheme}://", TimeoutAdapter(pool_connections=1, pool_maxsize=_CONNECTIONS))
        # Without this header, a member that has no leader holds the request for 7 s.
        session.headers["Grpc-Metadata-Hasleader"] = "true"
        if self._tls and certificates:
            session.verify = str(certificates / CA_CERTIFICATE)
            session.cert = (str(certificates / CLIENT_CERTIFICATE), str(certificates / CLIENT_KEY))

    def transaction(self, request: Clause) -> Reply:
        try:
            return _reply(self._client.transaction(request))
        except (self._library_error, OSError, ValueError, LookupError, TypeError, AttributeError) as error:
            raise self._classify(error) from error

    def renew_lease(self, lease: str | None, seconds: int) -> str:
        """Renew `lease` and return it. If it is None or has expired, return a new one that lasts `seconds`."""

        def post(path: str, **request: object) -> Any:
            return self._client.post(self._client.get_url(path), json=request)

        try:
            if lease and int(post("/lease/keepalive", ID=lease)["result"].get("TTL", 0)) > 0:
                return lease
            return str(post("/lease/grant", TTL=seconds)["ID"])
        except (self._library_error, OSError, ValueError, LookupError, TypeError, AttributeError) as error:
            raise self._classify(error) from error

    def status(self) -> tuple[str, bool]:
        """Return the etcd member's cluster ID, and whether it is the leader."""
        try:
            status = self._client.status()
            return _reply(status).cluster_id, status.get("leader") == status["header"]["member_id"]
        except (self._library_error, OSError, ValueError, LookupError, TypeError, AttributeError) as error:
            raise self._classify(error) from error

    def voters(self) -> dict[str, Voter]:
        """Return all members of the cluster except learners, by their IDs in hexadecimal."""
        try:
            members = self._client.post(self._client.get_url("/cluster/member/list"), json={})["members"]
            return {
                f"{int(each['ID']):x}": Voter(
                    one_line(each.get("name") or each["peerURLs"][0], 200), each["peerURLs"], each.get("clientURLs", ())
                )
                for each in members
                if not each.get("isLearner")
            }
        except (self._library_error, OSError, ValueError, LookupError, TypeError, AttributeError) as error:
            raise self._classify(error) from error

    def connections(self) -> tuple[set[str], bool]:
        """Return the IDs of the members that this one lists as active peers, and whether it is the leader.

        Only etcd's metrics show a connection between two followers. They are about 150 kB, and cost it 10 ms.
        """
        try:
            reply = self._client.session.get(f"{self.url}/metrics", headers={"Accept-Encoding": "identity"})
        except OSError as error:
            raise self._classify(error) from error
        text = reply.content
        return {each.decode() for each in _ACTIVE_PEER.findall(text)}, b"\netcd_server_is_leader 1\n" in text

    def close(self) -> None:
        self._client.session.close()

    def _classify(self, error: Exception) -> Exception:
        causes = list(_causes(error))
        transport = [each for each in causes if isinstance(each, OSError) and not isinstance(each, ValueError)]
        if any(isinstance(each, TimeoutError) for each in causes):
            slow = any(type(each).__name__ == "ReadTimeout" for each in causes)
            return EndpointError(UNREACHABLE, f"no reply within {self._timeout:g} s", slow=slow)
        if transport:
            # A member that has just begun to listen would pass the handshake, which takes a whole timeout to show.
            refused = any(isinstance(each, ConnectionRefusedError) for each in transport)
            if self._tls and not refused and (detail := self._handshake_failure()):
                return EndpointError(CERTIFICATE, detail)
            return EndpointError(UNREACHABLE, transport[-1].strerror or "the connection was closed")
        try:
            body = json.loads(getattr(error, "detail_text", None) or "")
            status, message = body["code"], one_line(body["message"], 200)
        except (ValueError, LookupError, TypeError):
            return EndpointError(REFUSED, "the reply is not from the JSON gateway of etcd 3.4 or later")
        if status == _OUT_OF_RANGE:
            return RevisionError(Problem(REFUSED, f"{self.url}: {message}."))
        if "database space exceeded" in message:
            return EndpointError(NO_SPACE, message)
        if any(text in message for text in ("no leader", "leader changed", "timed out", "deadline exceeded")):
            return EndpointError(NO_QUORUM, message)
        if self._tls and "connection" in message:
            # The gateway connects to its member as a client, and presents the member's certificate.
            return EndpointError(REFUSED, f"{message} (the member's certificate must also allow clientAuth)")
        return EndpointError(REFUSED, message)

    def _handshake_failure(self) -> str | None:
        """Return why a TLS handshake fails, or None. In TLS 1.3 the server rejects a client certificate after the
        handshake, so a client that has already sent its request may get a reset instead of the alert.
        """
        try:
            directory = self._certificates
            context = ssl.create_default_context(cafile=directory and directory / CA_CERTIFICATE)
            if directory:
                context.load_cert_chain(directory / CLIENT_CERTIFICATE, directory / CLIENT_KEY, password="")
        except OSError as error:
            return f"cannot load the certificates in {self._certificates}: {error.strerror}"
        try:
            with (
                socket.create_connection(self._address, self._timeout) as plain,
                context.wrap_socket(plain, server_hostname=self._address[0]) as connection,
            ):
                if not connection.recv(1):
                    return "it closed the connection after the handshake, so this host's certificate may be revoked"
        except ssl.SSLCertVerificationError as error:
            return f"its certificate is not trusted: {error.verify_message.rstrip('.')}"
        except ssl.SSLError as error:
            if "ALERT" in (reason := error.reason or ""):
                return f"it rejected this host's client certificate: {reason.lower().replace('_', ' ')}"
        except OSError:
            pass
        return None


def _problem(failures: Mapping[str, EndpointError]) -> Problem:
    code = next(code for code in _EXPLANATIONS if any(each.code == code for each in failures.values()))
    summary, hint = _EXPLANATIONS[code]
    details = "; ".join(f"{url}: {failure}" for url, failure in sorted(failures.items()))
    return Problem(code, f"{summary} ({details}).", hint)


# -------------------------------------------------------------------- the cluster


class EtcdClient(Closing):
    """A thread-safe client of the members at `endpoints`. Raises UsageError for an invalid URL, and ClusterError if
    etcd3gw is not installed.

    `certificates`: the directory with membership.CLIENT_FILES. `patience`: for how many seconds a request is repeated
    while members respond, but are too slow or have no leader.
    """

    def __init__(
        self, endpoints: Sequence[str], certificates: Path | None, *, patience: float = 0.0, timeout: float = TIMEOUT
    ) -> None:
        urls = parse_endpoints(",".join(endpoints))
        self._members = [Endpoint(url, certificates, timeout) for url in urls]
        self._slow = {url: Endpoint(url, certificates, _SLOW_FACTOR * timeout) for url in urls}
        self._patience = patience
        self.failed_attempts = 0  # so far; etcd may have applied any of them before the transaction was repeated
        self._first = 0  # the index of the member to try first. Only a hint, so threads may race for it

    def transaction(
        self,
        conditions: Sequence[Clause],
        then: Sequence[Clause],
        otherwise: Sequence[Clause] = (),
        *,
        cluster_id: str | None,
    ) -> Reply:
        """Execute `then` if all `conditions` are true, else `otherwise`. Only a reply with `cluster_id` is returned;
        None accepts any. Raises EtcdError.
        """
        request = {"compare": list(conditions), "success": list(then), "failure": list(otherwise)}
        deadline = time.monotonic() + self._patience
        while True:
            failures: dict[str, EndpointError] = {}
            foreign = None
            for index, member in self._attempts(failures):
                try:
                    reply = member.transaction(request)
                except EndpointError as failure:
                    failures[member.url] = failure
                    self.failed_attempts += 1
                else:
                    if cluster_id in (None, reply.cluster_id):
                        self._first = index
                        return reply
                    foreign = reply.cluster_id
                if self._first == index:
                    self._first = (index + 1) % len(self._members)
            if foreign and cluster_id:
                raise ForeignClusterError(foreign, cluster_id)
            if time.monotonic() >= deadline or not any(f.slow or f.code == NO_QUORUM for f in failures.values()):
                raise EtcdError(_problem(failures))
            time.sleep(_RETRY_DELAY)

    def renew_lease(self, lease: str | None, seconds: int) -> str:
        """Renew `lease` and return it. If it is None or has expired, return the ID of a new one that lasts `seconds`.
        Only the member that has served the last transaction is used. Raises EtcdError.
        """
        member = self._members[self._first]
        try:
            return member.renew_lease(lease, seconds)
        except EndpointError as failure:
            raise EtcdError(_problem({member.url: failure})) from failure

    def _attempts(self, failures: Mapping[str, EndpointError]) -> Iterator[tuple[int, Endpoint]]:
        """Yield each etcd member with its index, in the order to try. The caller adds each error to `failures`, by URL.
        Last, unless a member has reported a lost quorum, one that was too slow is yielded again with a longer timeout.
        """
        members = list(enumerate(self._members))
        first = self._first
        members = members[first:] + members[:first]
        yield from members
        if all(failure.code != NO_QUORUM for failure in failures.values()):
            for index, member in members:
                if member.url in failures and failures[member.url].slow:
                    yield index, self._slow[member.url]
                    return

    def health(self, cluster_id: str) -> tuple[MemberHealth, ...]:
        """Query all members concurrently, and return whether each works and has this cluster ID. Raises nothing."""

        def check(member: Endpoint) -> MemberHealth:
            try:
                found, leader = member.status()
            except EndpointError as failure:
                return MemberHealth(member.url, healthy=False, problem=_problem({member.url: failure}))
            if found != cluster_id:
                return MemberHealth(member.url, healthy=False, problem=restored(found, cluster_id))
            return MemberHealth(member.url, healthy=True, leader=leader)

        with ThreadPoolExecutor(len(self._members), "etcd-health") as pool:
            return tuple(pool.map(check, self._members))

    def close(self) -> None:
        for member in (*self._members, *self._slow.values()):
            member.close()
