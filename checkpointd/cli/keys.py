"""checkpointd keys: show this host's public keys, and choose which peers may connect."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.cli import arguments
from checkpointd.util.errors import KeyFileError
from checkpointd.wire.keys import KeyStore, parse_public, read_public

if TYPE_CHECKING:
    import argparse
    from collections.abc import Sequence

ROLES = ("primary", "secondary")

DESCRIPTION = """\
Each host has one key per role, and accepts only peers whose public key it trusts.

Daemons on one machine trust each other from their first start. For two machines, exchange the
public keys once:

  on the primary's host A      checkpointd keys show --role primary
  on the secondary's host B    checkpointd keys show --role secondary
  on A                         checkpointd keys trust --role primary B 'KEY OF B'     (B: as in --secondary B)
  on B                         checkpointd keys trust --role secondary A 'KEY OF A'

Keys may contain shell metacharacters. Put them in single quotes.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    commands = parser.add_subparsers(dest="keys_command", metavar="COMMAND", required=True)
    show = _command(commands, "show", "print this host's public key, which is generated on first use")
    show.add_argument("--quiet", action="store_true", help="print only the key")
    trust = _command(commands, "trust", "trust a peer's public key")
    trust.add_argument("name", metavar="NAME", help="name of the peer; on a primary, the host given to --secondary")
    trust.add_argument("key", metavar="PUBLICKEY", help="the peer's public key, or a file that contains it")
    _command(commands, "list", "list the trusted peers")
    remove = _command(commands, "remove", "stop trusting a peer")
    remove.add_argument("name", metavar="NAME", help="the peer, as shown by `keys list`")


def _command(
    commands: argparse._SubParsersAction[argparse.ArgumentParser], name: str, text: str
) -> argparse.ArgumentParser:
    parser = commands.add_parser(name, help=text, description=f"{text[0].upper()}{text[1:]}.")
    parser.add_argument(
        "--role", choices=ROLES, default="primary", help="the role whose keys to use (default: primary)"
    )
    arguments.add_state_dir(parser)
    return parser


def run(args: argparse.Namespace) -> int:
    """Run the command. Raises KeyFileError."""
    store = KeyStore(args.state_dir / "keys" / args.role)
    match args.keys_command:
        case "show":
            _show(store, args.role, quiet=args.quiet)
        case "trust":
            store.trust(args.name, _public_key(args.key))
            print(f"{args.name} is now trusted by this host's {args.role}.")
        case "list":
            _print_table([(name, key.decode("ascii")) for name, key in store.trusted().items()])
        case "remove":
            store.remove(args.name)
            print(f"{args.name} is no longer trusted. Restart the {args.role} to close its existing connections.")
    return 0


def _show(store: KeyStore, role: str, *, quiet: bool) -> None:
    public = store.own().public.decode("ascii")
    if quiet:
        print(public)
        return
    other = ROLES[1 - ROLES.index(role)]
    print(f"Public key of this host's {role}:\n\n  {public}\n")
    print(f"To trust it, run on the {other}'s host:\n")
    print(f"  checkpointd keys trust --role {other} NAME {shlex.quote(public)}")


def _public_key(argument: str) -> bytes:
    """Parse `argument` as a public key, or else read the key from the file of that name."""
    try:
        return parse_public(argument)
    except KeyFileError:
        path = Path(argument)
        if not path.is_file():
            raise
        return read_public(path)


def _print_table(rows: Sequence[tuple[str, str]]) -> None:
    width = max((len(name) for name, _ in rows), default=0)
    for name, key in rows:
        print(f"{name:<{width}}  {key}")
