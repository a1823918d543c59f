"""checkpointd guest: run and manage embedded guests."""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path
from uuid import UUID

from checkpointd.cli import arguments
from checkpointd.cli.declaration import Kind, declare
from checkpointd.daemon import units
from checkpointd.daemon.config import NAMESPACE
from checkpointd.hypervisor.base import DomainInfo, EndReason
from checkpointd.util import selector
from checkpointd.util.errors import CheckpointdError, DomainBusyError, NoSuchDomainError, UsageError

DESCRIPTION = """\
Run an embedded guest in the foreground: a small simulated machine with memory, a dirty log and a UDP address that
does not need Xen. Once it reports that it is running, protect it with `checkpointd primary GUEST`. SIGTERM or Ctrl-C
destroys it.

Programs:
  kv                A key-value store. Requests are datagrams: ID SEQ set KEY VALUE, ID SEQ get KEY, ID SEQ incr KEY,
                    ID SEQ ping, ID SEQ poweroff, ID SEQ reboot, ID SEQ crash. ID identifies the client and SEQ
                    numbers its requests; a retry with the same SEQ is answered but not executed again. With a disk,
                    ID SEQ save KEY replies once the value is durable. ID SEQ random replies with a number that the
                    guest's host draws, so it causes a divergence in COLO mode.
  kv:PAGES@RATE     The same store, which also rewrites PAGES other pages like dirty.
  dirty:PAGES@RATE  A memory load: rewrites PAGES scattered pages, each RATE times per second (default: 10). It also
                    serves ping, random, poweroff, reboot and crash.
  disk:BLOCKS@RATE  A disk load: rewrites BLOCKS scattered blocks of 4 KiB, each RATE times per second (default: 10).
                    It crashes at boot if its disk contains data that it did not write.
  compute:PAGES     A CPU load: computes continuously, and writes 64 bytes of results about ten thousand times per
                    second, cycling through PAGES pages.

In each program, ID SEQ load PAGES@RATE replaces the load, and ID SEQ load 0 ends it. kv reserves half of the memory for
its store, and disk cannot exceed its BLOCKS.

Actions on existing guests, in all namespaces or in --namespace:
  list [GUEST]      Show their state, how they were started, and the command that protects them.
  destroy GUEST     Destroy a guest, as by a power failure. Its secondary does not fail over.
  resume GUEST      Unpause a guest. If the guest has failed over, this copy is stale: destroy it instead.
"""


class _SelectAction(argparse.Action):
    """Stores the action of `checkpointd guest`. For `destroy` and `resume`, it also declares the command as a change,
    so that it is recorded in the history.
    """

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: object,
        option_string: str | None = None,
    ) -> None:
        namespace.action = values
        if values in ("destroy", "resume"):
            namespace.declaration = replace(namespace.declaration, kind=Kind.CHANGE)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "action",
        nargs="?",
        action=_SelectAction,
        choices=("list", "destroy", "resume"),
        help="an action on existing guests (default: run a new guest)",
    )
    parser.add_argument("guest", nargs="?", metavar="GUEST", help="for an action: the name, domain ID or UUID")
    parser.add_argument("--domid", type=int, metavar="N", help="domain ID (default: the lowest free one, from 1)")
    parser.add_argument(
        "--program",
        default="kv",
        help="the guest's program: kv, dirty:PAGES@RATE, disk:BLOCKS@RATE or compute:PAGES (default: kv)",
    )
    parser.add_argument(
        "--memory",
        type=units.parse_size,
        default=64 << 20,
        metavar="SIZE",
        help="memory size, such as 256MiB; a multiple of 4KiB (default: 64MiB)",
    )
    parser.add_argument(
        "--disk",
        type=units.parse_size,
        default=0,
        metavar="SIZE",
        help="disk size, such as 8MiB or 2TiB; a multiple of 4KiB. The disk is a sparse file in the run directory, and "
        "the next guest with the same --uuid boots from it (default: no disk)",
    )
    arguments.other_options(parser).add_argument(
        "--disk-data",
        type=units.parse_size,
        default=0,
        metavar="SIZE",
        help="spread this much data over a new disk, so that its sync takes time; a multiple of 1MiB (default: none)",
    )
    parser.add_argument("--name", default="", help="name (default: guest-DOMID)")
    arguments.other_options(parser).add_argument("--uuid", type=UUID, help="UUID (default: random)")
    parser.add_argument(
        "--listen", default="", metavar="HOST:PORT", help="UDP address (default: 127.0.0.1, port 47000 + domid)"
    )
    arguments.other_options(parser).add_argument(
        "--namespace",
        type=NAMESPACE.parse,
        metavar="NAME",
        help="namespace: primary, or the --namespace of a secondary (default: primary)",
    )
    arguments.other_options(parser).add_argument(
        "--run-dir",
        type=Path,
        metavar="DIR",
        help="directory for its socket and input log (default: the daemons' run directory)",
    )
    arguments.add_state_dir(parser)
    declare(parser, Kind.QUERY)


def run(args: argparse.Namespace) -> int:
    return _manage(args) if args.action else _run(args)


def _manage(args: argparse.Namespace) -> int:
    from checkpointd.hypervisor.embedded import domain_dir, toolstack

    guest = args.guest or (None if args.domid is None else str(args.domid))
    everywhere = domain_dir.read_all(args.run_dir)
    found = [
        (namespace, info)
        for namespace, info in everywhere
        if args.namespace in (None, namespace) and (guest is None or selector.matches(guest, info))
    ]
    if args.action == "list":
        args.result.data["guests"] = [
            {"name": info.name, "uuid": info.uuid, "domid": info.domid, "namespace": namespace}
            for namespace, info in found
        ]
        if not found:
            args.result.warn("No embedded guest is running.")
        for namespace, info in found:
            others = (each for where, each in everywhere if where == namespace)
            unique = [each for each in others if selector.matches(info.name, each)] == [info]
            args.result.line(_describe(namespace, info, by_name=unique))
        return 0
    if guest is None:
        raise UsageError(f"Specify the guest to {args.action}. See `checkpointd guest list`.")
    if len(namespaces := dict(found)) > 1:
        raise UsageError(
            f"{guest} is ambiguous: it exists in several namespaces. Add --namespace {' or '.join(namespaces)}."
        )
    selected = selector.select(guest, (info for _, info in found))
    if selected is None and args.action == "destroy":
        args.result.line(f"No embedded guest matches {guest}. Nothing was changed.")
        return 0
    if selected is None:
        raise NoSuchDomainError(f"No embedded guest matches {guest}. See `checkpointd guest list`.")
    if args.action == "destroy":
        toolstack.destroy(selected)
        args.result.changed = True
    else:
        _require_only_copy(selected, args.run_dir)
        args.result.changed = toolstack.query(selected).paused
        toolstack.unpause(selected)
    done = "destroyed" if args.action == "destroy" else "resumed" if args.result.changed else "already running"
    args.result.line(f"domain {selected.domid} ({selected.name}) in {found[0][0]}: {done}")
    return 0


def _require_only_copy(info: DomainInfo, run_dir: Path | None) -> None:
    """Raise DomainBusyError if another copy of the guest runs on this machine."""
    from checkpointd.hypervisor.embedded import domain_dir, toolstack

    for namespace, other in domain_dir.read_all(run_dir):
        if other.uuid == info.uuid and other.host != info.host and not toolstack.query(other).paused:
            raise DomainBusyError(
                f"The same guest is running as domain {other.domid} in {namespace}. If the guest has failed over to "
                f"that domain, destroy domain {info.domid}."
            )


def _describe(namespace: str, info: DomainInfo, *, by_name: bool) -> str:
    """Describe the state of a guest, with the commands that apply to it."""
    from checkpointd.hypervisor.embedded import domain_dir, toolstack

    began = f"by a failover in term {info.promoted_term}" if info.promoted_term else "manually"
    head = f"domain {info.domid} ({info.name}) in {namespace}, started {began}, pid {info.host.pid}, UUID {info.uuid}"
    try:
        view = toolstack.query(info)
    except CheckpointdError as error:
        return f"{head}\n  {error}"
    state = "paused" if view.paused else "running"
    if view.engine:
        return f"{head}\n  {state}, a primary is attached. See `checkpointd status`"
    if view.buffering:
        state += ", output blocked until a primary protects it again"
    this = domain_dir.options_for(namespace, info, by_name=by_name)
    if view.paused:
        advice = f"""if it has failed over: checkpointd guest destroy {this}
  otherwise: checkpointd guest resume {this}"""
    else:
        advice = f"to protect it: checkpointd primary {this}"
    return f"{head}\n  {state}, not protected\n  {advice}"


def _run(args: argparse.Namespace) -> int:
    from checkpointd.hypervisor.embedded import boot, domain_dir

    reason = boot.run(
        boot.BootConfig(
            namespace=str(domain_dir.namespace_directory(args.namespace or "primary", args.run_dir)),
            program=args.program,
            memory=args.memory,
            disk=args.disk,
            disk_data=args.disk_data,
            domid=args.domid,
            uuid=str(args.uuid) if args.uuid else "",
            name=args.name,
            address=args.listen,
            state_dir=str(args.state_dir.absolute()),
        )
    )
    args.result.line(f"guest stopped: {reason}")
    return 1 if reason is EndReason.CRASH else 0
