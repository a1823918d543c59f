"""checkpointd keys: show this host's public key, and choose which peers may connect."""

from __future__ import annotations

import argparse
import shlex
from pathlib import Path

from checkpointd.cli import arguments
from checkpointd.cli.declaration import Kind, declare
from checkpointd.cli.result import Result
from checkpointd.ha.store import OwnershipStore
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import KeyFileError
from checkpointd.wire.keys import KeyStore, parse_public, read_public

DESCRIPTION = """\
Each host has one key, and accepts only peers whose public key it trusts.

Daemons on one machine share that key, and the hosts of a cluster get each other's keys from etcd.
For a pair, exchange the public keys once:

  on each host    checkpointd keys show
  on host A       checkpointd keys trust B 'KEY OF B'     (B: as in --secondary B)
  on host B       checkpointd keys trust A 'KEY OF A'

Keys may contain shell metacharacters. Put them in single quotes.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    commands = parser.add_subparsers(dest="keys_command", metavar="COMMAND", required=True)
    show = _command(commands, "show", "print this host's public key, which is generated on first use", Kind.QUERY)
    show.add_argument("--quiet", action="store_true", help="print only the key")
    renew = _command(commands, "renew", "replace this host's key, if it is damaged or disclosed", Kind.CHANGE)
    renew.add_argument("--force", action="store_true", help="also replace a valid key; stop all protection first")
    trust = _command(commands, "trust", "trust a peer's public key", Kind.CHANGE)
    trust.add_argument("name", metavar="NAME", help="the peer's name or address, as given to --secondary")
    trust.add_argument("key", metavar="PUBLICKEY", help="the peer's public key, or a file that contains it")
    _command(commands, "list", "list the trusted peers", Kind.QUERY)
    remove = _command(commands, "remove", "stop trusting a peer, also on established connections", Kind.CHANGE)
    remove.add_argument("name", metavar="NAME", help="the peer, as shown by `keys list`")
    remove.add_argument(
        "--force", action="store_true", help="even if the peer is then fenced, and its guests fail over"
    )


def _command(
    commands: argparse._SubParsersAction[argparse.ArgumentParser], name: str, text: str, kind: Kind
) -> argparse.ArgumentParser:
    parser = commands.add_parser(name, help=text, description=f"{text[0].upper()}{text[1:]}.")
    arguments.add_state_dir(parser)
    declare(parser, kind)
    return parser


def run(args: argparse.Namespace) -> int:
    """Run a subcommand of `checkpointd keys`, and return its exit code. Raises KeyFileError and StateError."""
    store = KeyStore(args.state_dir / "keys")
    result: Result = args.result
    match args.keys_command:
        case "show":
            _show(store, result, quiet=args.quiet)
        case "renew":
            _renew(store, result, force=args.force)
        case "trust":
            result.changed = store.trust(args.name, _public_key(args.key))
            result.line(f"{args.name} is now trusted by this host.")
        case "list":
            peers = result.data["peers"] = {name: key.decode("ascii") for name, key in store.trusted().items()}
            for name, key in peers.items():
                result.line(f"{name:<{max(map(len, peers))}}  {key}")
        case "remove":
            if store.has(args.name) and not args.force:
                _require_no_replica(args.state_dir, args.name)
            result.changed = store.remove(args.name)
            if result.changed:
                result.line(f"{args.name} is no longer trusted, also on established connections.")
            else:
                result.line(f"No peer {args.name} is trusted. Trusted peers: {', '.join(store.trusted()) or 'none'}.")
    return 0


def _require_no_replica(state_dir: Path, peer: str) -> None:
    """Before the key of `peer` is removed, raise KeyFileError if this host may have a replica of any guest of a pair.
    If `peer` runs that guest, which the records do not show, the removal would get it fenced and cause a failover.
    """
    records = (record for store in OwnershipStore.all_in(state_dir) for record in store.records())
    if guests := [each.display_name for each in records if each.has_replica and each.arbiter is ArbiterKind.PAIR]:
        raise KeyFileError(
            f"This host may have a replica of {', '.join(guests)}. If the primary is on {peer}, removing its key would "
            "fence that host and cause a failover. Nothing was changed. Stop its primaries first, or add --force."
        )


def _renew(store: KeyStore, result: Result, *, force: bool) -> None:
    try:
        store.own()
    except KeyFileError:
        pass
    else:
        if not force:
            raise KeyFileError(
                "This host's key is valid, and was not replaced. Its peers would reject a new key, which can cause a "
                "failover. Stop the primaries or leave the cluster, then run `checkpointd keys renew --force`."
            )
    store.renew()
    result.changed = True
    _show(store, result, quiet=False)
    result.line("\nRun `checkpointd keys remove NAME` there first. Then restart the daemons on this host.")


def _show(store: KeyStore, result: Result, *, quiet: bool) -> None:
    public = result.data["public_key"] = store.own().public.decode("ascii")
    if quiet:
        result.line(public)
        return
    result.line(f"Public key of this host:\n\n  {public}\n")
    result.line("To trust it, run on the other host:\n")
    result.line(f"  checkpointd keys trust NAME {shlex.quote(public)}")


def _public_key(argument: str) -> bytes:
    """Parse `argument` as a public key, or else read the key from the file of that name."""
    try:
        return parse_public(argument)
    except KeyFileError:
        path = Path(argument)
        if not path.is_file():
            raise
        return read_public(path)
