"""The command line of deploy/lab. See docs/design/lab.md."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.support.lab import image, machine, provision
from tests.support.lab.machine import Machine
from tests.support.lab.paths import ENVIRONMENT, HOSTS, PAIR, ROOT, SUITES, LabError, Place

EXAMPLE = """
  deploy/lab boot                       boot both hosts; builds and installs whatever is missing
  deploy/lab ssh a xl create pvh.cfg
  deploy/lab ssh a tail -f /var/log/xen/console/guest-pvh.log
  deploy/lab pull-plug a                simulate a power failure
  deploy/lab boot a:bookworm b:trixie   boot two different Debian releases
"""


def log(text: str) -> None:
    print(f"deploy/lab: {text}", file=sys.stderr, flush=True)


def build(place: Place, arguments: argparse.Namespace) -> None:
    for name in arguments.suite or ["bookworm"]:
        print(image.ensure(place, SUITES[name], log))


def boot(place: Place, arguments: argparse.Namespace) -> None:
    chosen = {}
    for word in arguments.host or PAIR:
        name, _, suite = word.partition(":")
        record = Machine(place, name).record
        suite = suite or (record.facts["suite"] if record else next(iter(SUITES)))
        if suite not in SUITES:
            raise LabError(f"unknown suite {suite!r}. Choose one of: {', '.join(SUITES)}")
        chosen[name] = SUITES[suite]
    config = machine.HostConfig(
        cpus=arguments.cpus, memory=arguments.memory, pvh_dom0=arguments.pvh_dom0, virtual_time=arguments.virtual_time
    )
    hosts = machine.boot(place, chosen, log, configs=dict.fromkeys(chosen, config))
    provision.provision(hosts, log)


def ssh(place: Place, arguments: argparse.Namespace) -> int:
    options = ["-t"] if sys.stdin.isatty() else []
    command = [*Machine(place, arguments.host).ssh_command(*options), *arguments.command]
    return subprocess.run(command, check=False).returncode


def put(place: Place, arguments: argparse.Namespace) -> None:
    Machine(place, arguments.host).put(arguments.into, *(path.absolute() for path in arguments.path))


def power_off(place: Place, arguments: argparse.Namespace) -> None:
    Machine(place, arguments.host).power_off()


def pull_plug(place: Place, arguments: argparse.Namespace) -> None:
    Machine(place, arguments.host).pull_plug()


def status(place: Place, _arguments: argparse.Namespace) -> None:
    for name in HOSTS:
        if record := Machine(place, name).record:
            facts = record.facts
            print(f"{name}: on, {facts['suite']}, pid {record.process.pid}, ssh port {facts['ssh_port']}")
        else:
            print(f"{name}: off")


def down(place: Place, _arguments: argparse.Namespace) -> None:
    machine.down(place)


def test(place: Place, arguments: argparse.Namespace) -> int:
    environment = {**os.environ, ENVIRONMENT: str(place.path)}
    command = [str(ROOT / "deploy" / "test"), "--xen", *arguments.rest]
    return subprocess.run(command, env=environment, check=False).returncode


def run_module(place: Place, arguments: argparse.Namespace) -> int:
    """Run the tour or the benchmark in the checkout's virtual environment, which has their dependencies."""
    if failed := subprocess.run([ROOT / "deploy/setup", *arguments.setup], check=False).returncode:
        return failed
    command = [str(ROOT / ".venv/bin/python"), "-P", "-m", arguments.module, *arguments.rest]
    return os.execve(command[0], command, {**os.environ, ENVIRONMENT: str(place.path)})


def parser() -> argparse.ArgumentParser:
    top = argparse.ArgumentParser(
        prog="deploy/lab",
        description="Real Xen hosts on this machine, in software emulation (docs/design/lab.md).",
        epilog=EXAMPLE,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    top.add_argument("--dir", type=Path, help="the lab's directory (default: ~/.cache/checkpointd/lab)")
    commands = top.add_subparsers(required=True, metavar="COMMAND")

    def add(name: str, body: object, text: str) -> argparse.ArgumentParser:
        command = commands.add_parser(name, help=text, description=text)
        command.set_defaults(body=body)
        return command

    suites = add("build", build, "build a host image (takes two minutes, requires root)")
    suites.add_argument("--suite", action="append", choices=SUITES, help="Debian release (default: bookworm)")
    hosts = add("boot", boot, "power hosts on, and install this checkout on them")
    hosts.add_argument("host", nargs="*", metavar="HOST[:SUITE]", help="a, b, b:trixie (default: a b)")
    hosts.add_argument("--cpus", type=int, default=machine.CPUS, help="processors per host (default: %(default)s)")
    hosts.add_argument("--memory", type=int, metavar="MIB", help="memory per host, of which dom0 takes 1024 MiB")
    hosts.add_argument("--pvh-dom0", action="store_true", help="run dom0 in PVH mode, with an emulated IOMMU")
    hosts.add_argument(
        "--virtual-time", action="store_true", help="count instructions, so that each host is a steady 1 GHz computer"
    )
    shell = add("ssh", ssh, "run a command or a shell in a host's dom0")
    shell.add_argument("host", choices=HOSTS)
    shell.add_argument("command", nargs=argparse.REMAINDER)
    copy = add("put", put, "copy files or directories into a directory of a host's dom0")
    copy.add_argument("host", choices=HOSTS)
    copy.add_argument("into", metavar="DIRECTORY")
    copy.add_argument("path", nargs="+", type=Path)
    add("power-off", power_off, "shut down a host cleanly").add_argument("host", choices=HOSTS)
    add("pull-plug", pull_plug, "cut a host's power by killing its QEMU").add_argument("host", choices=HOSTS)
    add("status", status, "show which hosts are on")
    add("down", down, "kill all hosts and delete their disks; keeps the images")
    add("test", test, "run deploy/test --xen with this lab; arguments go to pytest, e.g. -k rollback")
    text = "follow the guides on three hosts, or run single steps of that tour; see tour --help"
    tour = commands.add_parser("tour", help=text, add_help=False)
    tour.set_defaults(body=run_module, module="tests.support.tour", setup=())
    text = "measure what protection costs a real guest, in virtual time (takes about 90 minutes); see bench --help"
    bench = commands.add_parser("bench", help=text, add_help=False)
    bench.set_defaults(body=run_module, module="tests.bench.real_guest", setup=("--bench",))
    return top


def parse(argv: Sequence[str] | None = None) -> argparse.Namespace:
    """Parse the arguments. `test`, `tour` and `bench` collect unknown ones in `rest`; others exit on them."""
    # argparse.REMAINDER does not accept an option as the first argument.
    arguments, rest = parser().parse_known_args(argv)
    if rest and arguments.body not in (test, run_module):
        parser().error(f"unrecognized arguments: {' '.join(rest)}")
    arguments.rest = rest
    return arguments


def main(argv: Sequence[str] | None = None) -> int:
    arguments = parse(argv)
    try:
        return arguments.body(Place.open(arguments.dir), arguments) or 0
    except LabError as error:
        log(str(error))
        return 1
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
