"""checkpointd guest: run an embedded guest, or compute a guest's memory again from its input logs."""

from __future__ import annotations

import mmap
import sys
from pathlib import Path
from typing import TYPE_CHECKING
from uuid import UUID

from checkpointd.cli import arguments
from checkpointd.daemon import units
from checkpointd.daemon.config import NAMESPACE
from checkpointd.daemon.options import integer
from checkpointd.hypervisor.base import PAGE_SIZE, EndReason
from checkpointd.util.errors import CheckpointdError, DomainBusyError, NoSuchDomainError, UsageError

if TYPE_CHECKING:
    import argparse

    from checkpointd.hypervisor.base import DomainInfo
    from checkpointd.hypervisor.embedded.replay import Difference, Memory

DIFFERS = 1  # exit code of --compare

DESCRIPTION = """\
Run an embedded guest in this process, in the foreground: a small machine with memory, a dirty log and a UDP
address, which needs no Xen. Once a line on standard output says that it runs, protect it with `checkpointd primary
--domid N`. SIGTERM or Ctrl-C destroys it.

Programs:
  kv                a key-value store. Send it datagrams: ID SEQ set KEY VALUE, ID SEQ get KEY, ID SEQ incr KEY,
                    ID SEQ ping, ID SEQ poweroff, ID SEQ reboot, ID SEQ crash. ID names the client, SEQ counts
                    its requests; a retry with the same SEQ is answered, not executed twice. With a disk also:
                    ID SEQ save KEY, answered once the value outlives the end of the guest.
  dirty:PAGES@RATE  a load: rewrites PAGES pages scattered over the memory, each RATE times a second (default: 10).
                    It answers ping, poweroff, reboot and crash.
  disk:BLOCKS@RATE  a load: rewrites BLOCKS blocks of 4 KiB scattered over the disk, each RATE times a second (default:
                    10). At boot it crashes if its disk has anything that it has not written.
  compute:PAGES     a load: computes without rest, and writes its results, 64 bytes some ten thousand times a second,
                    to PAGES pages in turn. It answers nobody.

Orders for guests that run already, in all namespaces or in that of --namespace:
  list              show their state, how they were started, and the command that protects them
  destroy           end the guest --domid N like a power cut. Its secondary does not start it.
  resume            let the paused guest --domid N go on. If the other side has taken it over, it is a copy of the
                    past: destroy it instead.

--replay LOG runs no guest. It computes the guest's memory again from the input log of its host (and of the hosts that
took it over, in that order), up to a step, and can compare it with an image.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "order",
        nargs="?",
        choices=("list", "destroy", "resume"),
        help="an order for guests that run already (default: run a new one)",
    )
    parser.add_argument("--domid", type=int, metavar="N", help="its domain id (default: the next free one, from 1)")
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
        help="its memory, such as 256MiB; a multiple of 4KiB (default: 64MiB)",
    )
    parser.add_argument(
        "--disk",
        type=units.parse_size,
        default=0,
        metavar="SIZE",
        help="its disk, such as 8MiB; a multiple of 4KiB. It stays when the guest ends: the next one of the same "
        "--uuid boots from it (default: none)",
    )
    parser.add_argument("--name", default="", help="its name (default: guest-DOMID)")
    parser.add_argument("--uuid", type=UUID, help="its UUID (default: random)")
    parser.add_argument(
        "--listen", default="", metavar="HOST:PORT", help="its UDP address (default: 127.0.0.1, port 47000 + domid)"
    )
    parser.add_argument(
        "--namespace",
        type=NAMESPACE.parse,
        metavar="NAME",
        help="its group: primary, or that in which a secondary starts guests (default: primary)",
    )
    parser.add_argument(
        "--run-dir",
        type=Path,
        metavar="DIR",
        help="directory of its socket and its input log (default: that of the daemons)",
    )
    arguments.add_state_dir(parser)
    parser.add_argument(
        "--output-limit",
        type=units.parse_size,
        default=16 << 20,
        metavar="SIZE",
        help="buffer for output that is held back; packets beyond it are dropped (default: 16MiB)",
    )
    parser.add_argument("--paused", action="store_true", help="start the guest paused")

    replay = parser.add_argument_group("replay")
    replay.add_argument("--replay", type=Path, nargs="+", metavar="LOG", help="compute the guest of these input logs")
    replay.add_argument(
        "--until",
        type=integer(0, 10**15).parse,
        metavar="STEP",
        help="the last step to compute (default: the logs' last)",
    )
    replay.add_argument(
        "--compare",
        type=Path,
        metavar="IMAGE",
        help=f"a raw image, or a libxc stream; exit code {DIFFERS} if it differs",
    )
    replay.add_argument("--out", type=Path, metavar="FILE", help="write the memory there as a raw image")


def run(args: argparse.Namespace) -> int:
    if args.order:
        return _order(args)
    if args.replay:
        return _replay(args)
    unusable = [f"--{name}" for name in ("until", "compare", "out") if getattr(args, name) is not None]
    if unusable:
        raise UsageError(f"{', '.join(unusable)} only goes with --replay")
    return _run(args)


def _order(args: argparse.Namespace) -> int:
    from checkpointd.hypervisor.embedded import domain_dir, toolstack

    found = [
        (namespace, info)
        for namespace, info in domain_dir.read_all(args.run_dir)
        if args.namespace in (None, namespace) and args.domid in (None, info.domid)
    ]
    if args.order == "list":
        if not found:
            print("no embedded guest runs here", file=sys.stderr)
        for namespace, info in found:
            print(_described(namespace, info))
        return 0
    if args.domid is None:
        raise UsageError(f"{args.order} needs --domid: see `checkpointd guest list`")
    if not found:
        raise NoSuchDomainError(f"no embedded guest has domid {args.domid}: see `checkpointd guest list`")
    if len(found) > 1:
        where = " or ".join(namespace for namespace, _ in found)
        raise UsageError(f"there are {len(found)} guests with domid {args.domid}: add --namespace, {where}")
    ((namespace, info),) = found
    if args.order == "destroy":
        toolstack.destroy(info)
    else:
        _require_alone(info, args.run_dir)
        toolstack.unpause(info)
    done = "destroyed" if args.order == "destroy" else "goes on"
    print(f"domain {info.domid} ({info.name}) in {namespace}: {done}")
    return 0


def _require_alone(info: DomainInfo, run_dir: Path | None) -> None:
    """Raise DomainBusyError if another copy of the guest runs on this machine."""
    from checkpointd.hypervisor.embedded import domain_dir, toolstack

    for namespace, other in domain_dir.read_all(run_dir):
        if other.uuid == info.uuid and other.host != info.host and not toolstack.look(other).paused:
            raise DomainBusyError(
                f"domain {other.domid} in {namespace} is the same guest, and runs: destroy domain {info.domid} if "
                "that one took over from it"
            )


def _described(namespace: str, info: DomainInfo) -> str:
    """Describe a guest for people: its state, and what can be done with it."""
    from checkpointd.hypervisor.embedded import domain_dir, toolstack

    began = f"by an activation, in term {info.promoted_term}" if info.promoted_term else "by hand"
    head = f"domain {info.domid} ({info.name}) in {namespace}, started {began}, UUID {info.uuid}"
    try:
        view = toolstack.look(info)
    except CheckpointdError as error:
        return f"{head}\n  {error}"
    state = "paused" if view.paused else "running"
    if view.engine:
        return f"{head}\n  {state}, an engine is attached: see `checkpointd status`"
    if view.shut:
        state += ", its output shut until an engine protects it again"
    this = domain_dir.options_for(namespace, info)
    if view.paused:
        advice = f"""if the other side has taken it over: checkpointd guest destroy {this}
  else: checkpointd guest resume {this}"""
    else:
        advice = f"protect it: checkpointd primary {this}"
    return f"{head}\n  {state}, not protected\n  {advice}"


def _run(args: argparse.Namespace) -> int:
    from checkpointd.hypervisor.embedded import boot, domain_dir

    reason = boot.run(
        boot.BootConfig(
            namespace=str(domain_dir.namespace_directory(args.namespace or "primary", args.run_dir)),
            program=args.program,
            memory=args.memory,
            disk=args.disk,
            domid=args.domid,
            uuid=str(args.uuid) if args.uuid else "",
            name=args.name,
            address=args.listen,
            output_limit=args.output_limit,
            paused=args.paused,
            state_dir=str(args.state_dir.absolute()),
        )
    )
    print(f"guest ended: {reason}", flush=True)
    return 1 if reason is EndReason.CRASH else 0


def _replay(args: argparse.Namespace) -> int:
    from checkpointd.hypervisor.embedded.replay import replay

    with replay(args.replay, args.until) as memory:
        populated = sum(byte.bit_count() for byte in memory.populated)
        print(f"step {memory.step}: {populated} of {memory.nr_pfns} pages populated")
        if args.out:
            memory.write(args.out)
        if not args.compare:
            return 0
        difference = _compare(memory, args.compare)
    print(f"{args.compare}: {difference}")
    return DIFFERS if difference else 0


def _compare(memory: Memory, path: Path) -> Difference:
    try:
        with path.open("rb") as file:
            if file.read(8) == b"\xff" * 8:  # the marker of a libxc stream
                return _compare_stream(memory, path)
            with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as image:
                return memory.diff(image)
    except (OSError, ValueError) as error:
        raise UsageError(f"--compare {path}: {error}") from error


def _compare_stream(memory: Memory, path: Path) -> Difference:
    """Compare the computed memory with an image in Xen's stream format. The stream lists the pages that exist, so a
    page that only one of the two has is a difference, too.
    """
    from checkpointd.stream.image import read_image

    image = bytearray(memory.nr_pfns * PAGE_SIZE)
    populated = bytearray((memory.nr_pfns + 63) // 64 * 8)

    def keep(pfn: int, _page_type: int, page: memoryview | None) -> None:
        if page is None:
            return
        if pfn >= memory.nr_pfns:
            raise UsageError(f"--compare {path}: it has a pfn {pfn}, and the guest {memory.nr_pfns} pages")
        image[pfn * PAGE_SIZE : (pfn + 1) * PAGE_SIZE] = page
        populated[pfn // 8] |= 1 << pfn % 8

    read_image(path, keep)
    return memory.diff(image, bytes(populated))
