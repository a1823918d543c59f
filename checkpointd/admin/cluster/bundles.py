"""Writes one directory per machine with all that it needs to run an etcd member, or to connect to etcd.

OUT/ca/ca.crt, ca.key                     the certificate authority, which is kept for later hosts
OUT/ca/revoked.crl                        its revocation list, of which each member's bundle has a copy
OUT/ca/NAME.serials                       the serial numbers of all certificates that it has issued to NAME
OUT/ca/urls                               the client URLs of the members, for the bundles of later hosts
OUT/NAME/name, urls                       for `cluster join`, as are the following
OUT/NAME/ca.crt, client.crt, client.key
OUT/NAME/member.crt, member.key           only for a member, as are the following
OUT/NAME/etcd.env                         its name and URLs
OUT/NAME/token                            the bootstrap token, only for the first members; setup-etcd deletes it
OUT/NAME/setup-etcd                       a shell script, because a member need not have checkpointd
"""

from __future__ import annotations

import ipaddress
import secrets
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib import resources
from pathlib import Path
from typing import Final

from checkpointd.admin.cluster import certificates
from checkpointd.admin.cluster.hosts import check_name
from checkpointd.admin.cluster.own_bundle import NAME_FILE, SCRIPT, URLS_FILE
from checkpointd.cluster.etcd import CLIENT_PORT
from checkpointd.cluster.membership import CA_CERTIFICATE, CLIENT_CERTIFICATE, CLIENT_KEY
from checkpointd.util import atomic
from checkpointd.util.errors import UsageError

PEER_PORT: Final = 2380
AUTHORITY: Final = "ca"  # the directory of the CA
BOOTSTRAP_FILE: Final = "token"
REVOKED: Final = "revoked.crl"
_CA_KEY: Final = "ca.key"


@dataclass(frozen=True, slots=True)
class Machine:
    name: str
    address: str | None  # the IP address of its etcd member; None: it is only a client

    @classmethod
    def parse(cls, text: str) -> Machine:
        """Parse NAME or NAME=ADDRESS. Raises UsageError."""
        name, separator, given = text.partition("=")
        if check_name(name) == AUTHORITY:
            raise UsageError(f"The name {AUTHORITY} is reserved for the certificate authority. Choose another one.")
        if not separator:
            return cls(name, None)
        try:
            address = ipaddress.ip_address(given)
        except ValueError:
            address = None
        if address is None or address.is_unspecified or "%" in given:
            raise UsageError(f"{given!r} is not an IP address on which etcd can listen. Use {name}=192.0.2.1.")
        return cls(name, str(address))

    def url(self, port: int) -> str:
        return f"https://[{self.address}]:{port}" if ":" in str(self.address) else f"https://{self.address}:{port}"


def _urls(out: Path, members: Sequence[Machine], own: Machine | None = None) -> bytes:
    """Return the content of a bundle's file `urls`: the client URLs of `members`, or without any, the URLs stored in
    `out`. The machine `own` comes first, because `cluster join` derives a host's address from the first URL.
    """
    urls = ",".join(each.url(CLIENT_PORT) for each in sorted(members, key=lambda each: each != own))
    return f"{urls}\n".encode() if members else (out / AUTHORITY / URLS_FILE).read_bytes()


def write(out: Path, machines: Sequence[Machine]) -> list[Machine]:
    """Write a bundle below `out` for each machine that has none yet, and return those machines. The machines with an
    address must be the complete list of etcd's members.

    If `out` has no CA, one is created, and the members bootstrap a new etcd cluster. Otherwise they join the existing
    one. Raises UsageError and OSError.
    """
    members = [machine for machine in machines if machine.address]
    if len({each.name for each in machines}) < len(machines) or len({each.address for each in members}) < len(members):
        raise UsageError("A name or an address is given twice. Nothing was written. List each machine once.")
    bundles: dict[str, dict[str, bytes]] = {}
    token = None
    if (out / AUTHORITY).exists():
        authority, revoked = _read_authority(out), (out / AUTHORITY / REVOKED).read_bytes()
    elif not members:
        raise UsageError(
            f"{out} has no certificate authority. Pass the directory of the first run as --out, or list the members of "
            "a new etcd as NAME=ADDRESS."
        )
    elif taken := [each.name for each in machines if (out / each.name).exists()]:
        raise UsageError(f"{out / taken[0]} exists, but {out / AUTHORITY} does not. Choose an empty directory.")
    else:
        authority, token = certificates.create_authority(), secrets.token_hex(16)
        revoked = certificates.revoke(authority, ())
        bundles[AUTHORITY] = {CA_CERTIFICATE: authority.certificate, _CA_KEY: authority.key, REVOKED: revoked}
    new = [machine for machine in machines if not (out / machine.name).exists()]
    bundles |= {machine.name: _bundle(out, authority, revoked, machine, members, token) for machine in new}
    atomic.make_directory(out)
    with tempfile.TemporaryDirectory(dir=out) as staging:  # so that a full disk leaves no partial bundle
        for name, files in bundles.items():
            atomic.make_directory(Path(staging, name))
            for file, content in files.items():
                atomic.put(Path(staging, name), file, content)
        for machine in new:
            _record_serials(Path(staging if token else out, AUTHORITY), machine.name, bundles[machine.name])
        if any(machine.address for machine in new):
            atomic.put(Path(staging if token else out, AUTHORITY), URLS_FILE, _urls(out, members))
        for name in bundles:
            Path(staging, name).rename(out / name)
    atomic.fsync_directory(out)
    return new


def renew(out: Path, machines: Sequence[Machine]) -> None:
    """Renew the CA, and rewrite the bundles of these machines. Can be repeated. Raises UsageError and OSError."""
    if not (out / AUTHORITY).exists():
        raise UsageError(f"{out} has no certificate authority to renew. Restore {out / AUTHORITY} from its backup.")
    authority = certificates.renew_authority(_read_authority(out))
    atomic.put(out / AUTHORITY, CA_CERTIFICATE, authority.certificate)
    members = [machine for machine in machines if machine.address]
    for machine in machines:
        atomic.make_directory(out / machine.name)
        files = _bundle(out, authority, (out / AUTHORITY / REVOKED).read_bytes(), machine, members, None)
        _record_serials(out / AUTHORITY, machine.name, files)
        for file, content in files.items():
            atomic.put(out / machine.name, file, content)


def revoke(out: Path, name: str) -> bool:
    """Revoke all certificates that were ever issued to a machine, and rename its bundle. Update the revocation list in
    the members' bundles, and return whether it has grown. Can be repeated. Raises UsageError and OSError.
    """
    try:
        serials = [int(each, 16) for each in (out / AUTHORITY / f"{check_name(name)}.serials").read_bytes().split()]
    except (FileNotFoundError, ValueError) as error:
        raise UsageError(
            f"{out / AUTHORITY} has no valid record of certificates for {name}. Nothing was revoked. Pass the name of "
            "the machine's bundle, and use the latest backup of that directory."
        ) from error
    earlier = (out / AUTHORITY / REVOKED).read_bytes()
    revoked = certificates.revoke(_read_authority(out), serials, earlier)
    for directory in (out / AUTHORITY, *(script.parent for script in out.glob(f"*/{SCRIPT}"))):
        atomic.put(directory, REVOKED, revoked)
    if (out / name).exists():
        (out / name).rename(tempfile.mkdtemp(prefix=f"{name}.revoked.", dir=out))
    return revoked != earlier


def _record_serials(directory: Path, name: str, bundle: Mapping[str, bytes]) -> None:
    """Append the serial numbers of a bundle's certificates to the file NAME.serials in the CA's `directory`. Call this
    before the bundle can be used, so that each certificate can be revoked.
    """
    path = directory / f"{name}.serials"
    issued = (bundle[file] for file in (CLIENT_CERTIFICATE, "member.crt") if file in bundle)
    lines = b"".join(b"%x\n" % certificates.serial_of(each) for each in issued)
    atomic.put(directory, path.name, (path.read_bytes() if path.exists() else b"") + lines)


def _read_authority(out: Path) -> certificates.Credential:
    return certificates.Credential(*((out / AUTHORITY / name).read_bytes() for name in (CA_CERTIFICATE, _CA_KEY)))


def _bundle(
    out: Path,
    authority: certificates.Credential,
    revoked: bytes,
    machine: Machine,
    members: Sequence[Machine],
    token: str | None,
) -> dict[str, bytes]:
    client = certificates.issue(authority, machine.name)
    files = {CA_CERTIFICATE: authority.certificate, CLIENT_CERTIFICATE: client.certificate, CLIENT_KEY: client.key}
    files |= {NAME_FILE: f"{machine.name}\n".encode(), URLS_FILE: _urls(out, members, machine)}
    if machine.address is None:
        return files
    # etcd checks a peer's source address against its certificate. Between members on one machine that is 127.0.0.1.
    member = certificates.issue(authority, machine.name, [machine.address, "127.0.0.1", machine.name])
    settings = {
        "NAME": machine.name,
        "LISTEN_CLIENT_URLS": machine.url(CLIENT_PORT),
        "ADVERTISE_CLIENT_URLS": machine.url(CLIENT_PORT),
        "LISTEN_PEER_URLS": machine.url(PEER_PORT),
        "INITIAL_ADVERTISE_PEER_URLS": machine.url(PEER_PORT),
        "INITIAL_CLUSTER": ",".join(f"{each.name}={each.url(PEER_PORT)}" for each in members),
    }
    return files | {
        "member.crt": member.certificate,
        "member.key": member.key,
        REVOKED: revoked,
        "etcd.env": "".join(f"ETCD_{name}={value}\n" for name, value in settings.items()).encode(),
        SCRIPT: resources.files("checkpointd.admin.cluster").joinpath(f"{SCRIPT}.sh").read_bytes(),
        **({BOOTSTRAP_FILE: f"{token}\n".encode()} if token else {}),
    }
