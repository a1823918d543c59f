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
Each side of a pair has a key for each role, and accepts only peers whose public key it was told to trust.

Daemons on one machine trust each other from their first start. For two machines, exchange the
public keys once:

  on the primary's host A      checkpointd keys show --role primary
  on the secondary's host B    checkpointd keys show --role secondary
  on A                         checkpointd keys trust --role primary B 'KEY OF B'     (B: as in --secondary B)
  on B                         checkpointd keys trust --role secondary A 'KEY OF A'

Keys may hold characters that a shell takes for its own: put them in single quotes.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    commands = parser.add_subparsers(dest="keys_command", metavar="COMMAND", required=True)
    show = _command(commands, "show", "print this side's public key; it is made on first use")
    show.add_argument("--quiet", action="store_true", help="print the key and nothing else")
    trust = _command(commands, "trust", "allow a peer")
    trust.add_argument("name", metavar="NAME", help="name of the peer; on a primary, the address that --secondary has")
    trust.add_argument("key", metavar="PUBLICKEY", help="its public key, or a file that has it")
    _command(commands, "list", "print the peers that are allowed")
    remove = _command(commands, "remove", "allow a peer no longer")
    remove.add_argument("name", metavar="NAME", help="the peer, as `keys list` calls it")


def _command(
    commands: argparse._SubParsersAction[argparse.ArgumentParser], name: str, text: str
) -> argparse.ArgumentParser:
    parser = commands.add_parser(name, help=text, description=f"{text[0].upper()}{text[1:]}.")
    parser.add_argument(
        "--role", choices=ROLES, default="primary", help="the daemon whose keys are meant (default: primary)"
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
            print(f"{args.name} is trusted by this host's {args.role}")
        case "list":
            _print_table([(name, key.decode("ascii")) for name, key in store.trusted().items()])
        case "remove":
            store.remove(args.name)
            print(
                f"{args.name} is refused from its next connection on; restart the {args.role} to"
                " end one that it has now"
            )
    return 0


def _show(store: KeyStore, role: str, *, quiet: bool) -> None:
    public = store.own().public.decode("ascii")
    if quiet:
        print(public)
        return
    other = ROLES[1 - ROLES.index(role)]
    print(f"public key of this host's {role}:\n\n  {public}\n")
    print(f"to let it connect, on the {other}'s host:\n")
    print(f"  checkpointd keys trust --role {other} NAME {shlex.quote(public)}")


def _public_key(argument: str) -> bytes:
    """Return the public key that `argument` is, or that is in the file of that name."""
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
