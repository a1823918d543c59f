"""Reads the expiry dates of the certificates on which this host's connections to etcd depend."""

from __future__ import annotations

import calendar
import re
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from checkpointd.cluster.membership import CA_CERTIFICATE, CLIENT_CERTIFICATE, CLIENT_KEY, Membership
from checkpointd.util.errors import ClusterError, cluster_install_hint

CHECK_INTERVAL: Final = 300.0  # s; a warning begins weeks ahead, but should end soon after the renewal

_PEM: Final = re.compile(r"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL)


def read_expiries(membership: Membership, timeout: float) -> dict[str, int]:
    """Return the Unix time at which each certificate expires, by its description. `timeout` is in s for each etcd
    member. An unreadable certificate is omitted, because requests to etcd then report the cause. Raises ClusterError.
    """
    directory = membership.directory
    sources: dict[str, Callable[[], str]] = {
        f"client certificate of {membership.name}": (directory / CLIENT_CERTIFICATE).read_text,
        f"CA certificate on {membership.name}": (directory / CA_CERTIFICATE).read_text,
    }
    for url in membership.endpoints:
        if url.startswith("https:"):
            sources[f"server certificate of {url}"] = partial(_server_certificate, url, directory, timeout)
    found = {}
    for description, read in sources.items():
        with suppress(OSError, ValueError):
            found[description] = min(map(_expiry, _PEM.findall(read())))  # a file may contain a chain
    return found


def _server_certificate(url: str, directory: Path, timeout: float) -> str:
    context, member = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), urlsplit(url)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # it may have expired, and nothing is sent
    context.load_cert_chain(directory / CLIENT_CERTIFICATE, directory / CLIENT_KEY, password="")
    with (
        socket.create_connection((member.hostname, member.port or 0), timeout) as plain,
        context.wrap_socket(plain, server_hostname=member.hostname) as connection,
    ):
        return ssl.DER_cert_to_PEM_cert(connection.getpeercert(binary_form=True) or b"")


def _expiry(pem: str) -> int:
    try:
        from cryptography import x509  # imported late, because the package only recommends it
    except ImportError as error:
        raise ClusterError(
            f"The expiry of certificates is not monitored. {cluster_install_hint('python3-cryptography')}"
        ) from error
    certificate = x509.load_pem_x509_certificate(pem.encode())
    end = getattr(certificate, "not_valid_after_utc", None) or certificate.not_valid_after  # the former: 42+
    return calendar.timegm(end.utctimetuple())
