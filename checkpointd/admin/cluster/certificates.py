"""A private certificate authority for etcd's members and clients. Keys are ECDSA P-256, and files are PEM."""

from __future__ import annotations

import ipaddress
import secrets
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

from checkpointd.util.errors import ClusterError, UsageError, cluster_install_hint

try:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
except ImportError as error:
    raise ClusterError(
        f"Creating certificates needs the Python module cryptography. {cluster_install_hint('python3-cryptography')}"
    ) from error


# An expired certificate prevents failovers, and etcd has no automatic renewal.
LIFETIME: Final = timedelta(days=20 * 365)
_VALID_FROM: Final = datetime(1970, 1, 1, tzinfo=UTC)  # a host with a flat RTC battery must still reach etcd


@dataclass(frozen=True, slots=True)
class Credential:
    """A certificate and its private key."""

    certificate: bytes
    key: bytes


def create_authority() -> Credential:
    """Return a new, self-signed authority."""
    key = ec.generate_private_key(ec.SECP256R1())
    return _self_signed(_name(f"checkpointd etcd CA {secrets.token_hex(4)}"), key)


def renew_authority(authority: Credential) -> Credential:
    """Return the authority with a new lifetime. Its name and key stay, so either of its certificates verifies all that
    it issues. Raises UsageError if it is invalid.
    """
    certificate, key = _load(authority)
    return _self_signed(certificate.subject, key)


def _self_signed(name: x509.Name, key: ec.EllipticCurvePrivateKey) -> Credential:
    builder = _builder(name, key, authority=True).issuer_name(name).not_valid_after(datetime.now(UTC) + LIFETIME)
    return _credential(builder.sign(key, hashes.SHA256()), key)


def issue(authority: Credential, name: str, addresses: Sequence[str] = ()) -> Credential:
    """Return a credential that expires with the authority. With `addresses` (IP addresses or DNS names) it is for a
    member, otherwise for a client. Raises UsageError if the authority is invalid.
    """
    issuer, issuer_key = _load(authority)
    key = ec.generate_private_key(ec.SECP256R1())
    # A member is also a client: of its peers, and of itself for each request to the JSON gateway.
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if addresses else [])]
    builder = (
        _builder(_name(name), key, authority=False)
        .issuer_name(issuer.subject)
        .not_valid_after(getattr(issuer, "not_valid_after_utc", None) or issuer.not_valid_after)  # the former: 42+
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()), critical=False)
    )
    if addresses:
        names = [_alternative_name(address) for address in dict.fromkeys(addresses)]
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    return _credential(builder.sign(issuer_key, hashes.SHA256()), key)


def serial_of(certificate: bytes) -> int:
    return x509.load_pem_x509_certificate(certificate).serial_number


def revoke(authority: Credential, serials: Iterable[int], earlier: bytes | None = None) -> bytes:
    """Return a revocation list with these serial numbers and those of an `earlier` list, which is returned if it has
    them all. Lists are DER, because etcd 3.6 reads no other format. Raises UsageError if an argument is invalid.
    """
    issuer, key = _load(authority)
    try:
        old = set() if earlier is None else {each.serial_number for each in x509.load_der_x509_crl(earlier)}
    except ValueError as error:
        raise UsageError("The CA's revocation list is corrupt. Copy it from /etc/etcd/checkpointd.") from error
    if (revoked := old.union(serials)) == old and earlier:
        return earlier
    builder = x509.CertificateRevocationListBuilder().issuer_name(issuer.subject)
    builder = builder.last_update(_VALID_FROM).next_update(datetime.now(UTC) + LIFETIME)
    for serial in sorted(revoked):
        entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(_VALID_FROM)
        builder = builder.add_revoked_certificate(entry.build())
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.DER)


_PUBLIC: Final = (serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)


def _load(authority: Credential) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    try:
        issuer = x509.load_pem_x509_certificate(authority.certificate)
        issuer_key = serialization.load_pem_private_key(authority.key, None)
    except (ValueError, TypeError) as error:
        raise UsageError("The CA's certificate or key is corrupt. Restore both from a backup.") from error
    if not isinstance(issuer_key, ec.EllipticCurvePrivateKey) or issuer.public_key().public_bytes(
        *_PUBLIC
    ) != issuer_key.public_key().public_bytes(*_PUBLIC):
        raise UsageError("The CA's key does not belong to its certificate. Restore both from a backup.")
    return issuer, issuer_key


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _alternative_name(address: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(address))
    except ValueError:
        return x509.DNSName(address)


def _builder(subject: x509.Name, key: ec.EllipticCurvePrivateKey, *, authority: bool) -> x509.CertificateBuilder:
    """Start a certificate, with the extensions that strict verification (the default of Python 3.13) requires."""
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=authority,
        crl_sign=authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_VALID_FROM)
        .add_extension(x509.BasicConstraints(ca=authority, path_length=0 if authority else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _credential(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> Credential:
    pem = serialization.Encoding.PEM
    return Credential(
        certificate.public_bytes(pem),
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
    )
