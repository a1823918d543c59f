"""The command line of `deploy/demo`, which runs a failover on this machine and verifies that nothing was lost."""

from __future__ import annotations

import argparse
import json
import os
import re
import secrets
import shutil
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from checkpointd.cli.main import exit_code_of
from checkpointd.cli.parser import HelpFormatter
from checkpointd.cli.tables import fitted
from checkpointd.daemon import units
from checkpointd.daemon.signals import exit_on_signal
from checkpointd.util.errors import UsageError
from deploy.demos import cluster, colo, disks, scenario

DESCRIPTION = """\
Run a guest, a secondary and a primary on this machine while clients write to the guest. Kill the primary and the
guest's host in the middle of an epoch, and let the secondary fail over.

The demo then verifies that the guest's memory and disk are identical to a replay of its input log, that no client has
lost an acknowledged write, and that the guest boots from the secondary's disk with every flushed write. It takes about
twenty seconds, and removes its files. The exit code is 0 only if all checks pass.

With --cluster, it runs three hosts and three etcd members instead. One host loses power, the guest fails over and is
protected again without a command, the host returns, and a switchover moves the guest back. This needs etcd (Debian:
etcd-server).

With --colo, it compares a guest in Remus mode with one in COLO mode. It then causes a divergence, kills the host while
the secondary VM is ahead of the last checkpoint, and verifies the promoted VM in the same way.

With --mode disks, only the guest's disk is replicated. The secondary boots the guest after the kill, and the demo
verifies that every write that the guest has confirmed as flushed is present."""


_DEMOS: dict[str, Callable[..., scenario.DemoResult | disks.DisksResult]] = {
    "remus": scenario.run,
    "colo": colo.run,
    "disks": disks.run,
}


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("deploy/demo", description=DESCRIPTION, formatter_class=HelpFormatter)
    kind = parser.add_mutually_exclusive_group()
    kind.add_argument("--cluster", action="store_true", help="show a cluster of three hosts instead of a pair")
    kind.add_argument("--colo", dest="mode", action="store_const", const="colo", help="the same as --mode colo")
    kind.add_argument("--mode", choices=_DEMOS, help="the mode of the pair to show (default: remus)")
    parser.add_argument(
        "--interval",
        type=units.parse_duration,
        metavar="TIME",
        help="fixed time between two epochs (by default, output starts them)",
    )
    parser.add_argument(
        "--memory", type=_size, default="64MiB", metavar="SIZE", help="memory of the guest (default: 64MiB)"
    )
    parser.add_argument("--seed", type=int, help="seed of the clients' requests (default: random, and shown)")
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object, on the last line")
    parser.add_argument(
        "--work-dir", type=Path, metavar="DIR", help="directory for sockets and logs (default: one below /tmp)"
    )
    parser.add_argument("--keep", action="store_true", help="keep that directory")
    return parser


def _size(text: str) -> str:
    """Check a size. Return it as it was written, because it is passed on to `checkpointd guest`."""
    units.parse_size(text)
    return text


def main(argv: Sequence[str] | None = None) -> int:
    # The user's settings may name a real secondary or fence. Longer timeouts are harmless, and help on a slow machine.
    for name in list(os.environ):
        if re.match("CHECKPOINTD_(?!STRICT|.*TIMEOUT)", name):
            del os.environ[name]
    return exit_code_of(lambda: _run(_parser().parse_args(argv)))


def _run(args: argparse.Namespace) -> int:
    demo = cluster.run if args.cluster else _DEMOS[args.mode or "remus"]
    seed = secrets.randbits(31) if args.seed is None else args.seed
    below = _short(args.work_dir)
    try:
        if below is not None:
            below.mkdir(parents=True, exist_ok=True)
        directory = Path(tempfile.mkdtemp(prefix="d", dir=below))
    except OSError as error:
        raise UsageError(f"Cannot create {error.filename}: {error.strerror}. Choose another --work-dir.") from error
    try:
        with exit_on_signal():
            result = demo(directory, interval=args.interval, memory=args.memory, seed=seed, output=_print)
    finally:
        if args.keep:
            _print(f"Logs, keys and input logs are in {directory}")
        else:
            shutil.rmtree(directory, ignore_errors=True)
    if args.json:
        print(json.dumps(result.as_dict()))
    return 0 if result.ok else 1


# Bytes that the longest name of a socket adds to that of the work directory. unix(7) allows 107 in all.
_BELOW = 60


def _short(directory: Path | None) -> Path | None:
    """Return `directory` if its name is short enough for Unix sockets below it. Otherwise return None, which means the
    system's own directory for temporary files.
    """
    return directory if directory is not None and len(str(directory.absolute())) <= 107 - _BELOW else None


def _print(text: str) -> None:
    print(fitted(text, sys.stdout), flush=True)


if __name__ == "__main__":
    sys.exit(main())
