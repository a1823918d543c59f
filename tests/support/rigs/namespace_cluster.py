"""A cluster of hosts in namespaces, whose parts can fail one by one.

    link   10.77.0.N   replication and the agents
    users  10.78.0.N   the guests' clients (this process) and etcd

It needs private namespaces and a fork server. A test gets both from in_box().
"""

from __future__ import annotations

import base64
import functools
import json
import os
import signal
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from typing import Any, ParamSpec

from checkpointd.ha.term import TermRecord
from checkpointd.util import codec
from checkpointd.util.closing import Closing
from checkpointd.util.errors import StateError
from checkpointd.util.spawn import module_command
from deploy.demos import inputlog
from deploy.demos.cluster_rig import wait_ready
from deploy.demos.etcd import EtcdCluster, Member
from deploy.demos.rig import Daemon
from tests.support import ROOT
from tests.support.harness.prerequisites import failure_of, missing, skip_if
from tests.support.harness.processes import TIMEOUT, command_line, send_signal, until
from tests.support.oracles.durability import DurabilityClient
from tests.support.rigs.faulty_storage import FaultyStorage
from tests.support.rigs.machines import BOX, WITH_PARENT, Machine, create_bridge, is_gone, run, unsupported_reason

HOSTS = ("alpha", "beta", "gamma")
WITNESS = "witness"
FIRST_PORT = 47001  # of the guests
SETTLE_LIMIT = 240.0  # s until all guests are protected; several of the agent's longest timeouts
STATUS_INTERVAL = 1.0  # s between two `status` commands of a wait
END = "/campaign/end"  # a key whose change ends the replay of etcd's history
CLIENT_PORT, PEER_PORT = 2379, 2380  # of etcd
STATE_SIZE = "512m"  # of a host's state directory; an undo log needs ample free space
NOWHERE = "02:00:00:00:ff:ff"  # frames to this address are lost without an error

Repair = Callable[[], object]  # ends a fault
_Arguments = ParamSpec("_Arguments")


def in_box(**environment: str) -> Callable[[Callable[_Arguments, None]], Callable[_Arguments, None]]:
    """Decorate a test, so that another pytest runs it in private namespaces, with these further variables. Its
    processes, mounts and links end with the test, even if pytest is killed. Fixtures are set up on both sides.
    """

    def decorate(test: Callable[_Arguments, None]) -> Callable[_Arguments, None]:
        @functools.wraps(test)
        def outside(*_: _Arguments.args, **__: _Arguments.kwargs) -> None:
            skip_if(unsupported_reason() or missing("etcd", "etcdctl") or failure_of("head", "-c0", "/dev/fuse"))
            name = os.environ["PYTEST_CURRENT_TEST"].removesuffix(" (call)")
            directory = tempfile.mkdtemp(prefix="box", dir="/tmp")  # short enough for Unix sockets
            options = ["-q", "--tb=short", "--nested", "-pno:cacheprovider", f"--basetemp={directory}"]
            options.append("-ptests.support.harness.skips")  # a skip in there would count as a pass
            inherited = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST_")}
            command = [*WITH_PARENT, *BOX, sys.executable, "-m", "pytest", *options, name]
            done = subprocess.run(command, cwd=ROOT, env=inherited | environment | {"IN_BOX": "1"}, check=False)
            assert done.returncode == 0, f"see the captured output, and the hosts' logs in {directory}"
            run("rm", "-r", directory)

        return test if "IN_BOX" in os.environ else outside

    return decorate


def parse_status(output: str) -> dict[str, Any]:
    """Return the document in the output of `status --json`, or {} if there is none."""
    _, brace, text = output.partition("{")
    return json.JSONDecoder().raw_decode(brace + text)[0] if brace else {}


class Host(Machine):
    """A host whose state directory and volumes can fail. Such a fault outlasts a power cut; a pulled cable does not."""

    command_limit = SETTLE_LIMIT

    def __init__(self, name: str, number: int, directory: Path, *, faulty_storage: bool = True) -> None:
        """Without `faulty_storage`, the storage cannot fail, and costs much less CPU time."""
        super().__init__(name, number, directory, disk=STATE_SIZE)
        self._storages: tuple[FaultyStorage, ...] = ()
        if faulty_storage:
            self.state_storage = FaultyStorage(self.state_dir)
            self.volume_storage = FaultyStorage(self.volumes, "*.disk*")  # the other files there stand for memory
            self._storages = self.state_storage, self.volume_storage
        self.kill_member: Callable[[], None] = lambda: None  # its etcd member is outside its PID namespace

    def power_off(self) -> None:
        if self.on:
            self.signal_all(signal.SIGSTOP)  # so that no process acts on the errors below
            self.kill_member()
            with ExitStack() as stack:
                for storage in self._storages:
                    stack.enter_context(storage.without_power())
                super().power_off()

    def start_agent(self) -> Daemon:
        """Start the agent, unless it runs."""
        return self.running("agent") or self.start("agent", "agent")

    def pull_cable(self, kind: str) -> Repair:
        """Take the carrier from the link `link` or `users`."""
        self.plug(kind, up=False)
        return lambda: self.plug(kind, up=True)

    def pids_of(self, command: str) -> list[int]:
        """Return the processes of a command: `agent`, `primary`, `secondary` or `guest`."""
        return [pid for pid, _ in self.pids() if f" {command} " in command_line(pid)]

    def stop(self, *commands: str) -> None:
        """End the processes of one command after the other with SIGTERM, as systemd does."""
        for command in commands:
            for pid in (pids := self.pids_of(command)):
                send_signal(pid, signal.SIGTERM)
            for pid in pids:
                until(functools.partial(is_gone, pid), f"the exit of the {command} on {self.name}")

    def freeze(self, command: str) -> Repair:
        """Suspend each process of a command."""
        pids = self.pids_of(command)
        assert pids, f"no {command} runs on {self.name}"

        def send(number: int) -> None:
            for pid in pids:
                send_signal(pid, number)

        send(signal.SIGSTOP)
        return lambda: send(signal.SIGCONT)

    def volume(self, guest: Guest) -> Path:
        return self.volumes / self.name / f"{guest.uuid}.disk"

    def cluster_status(self) -> dict[str, Any]:
        return parse_status(self.call("status", "--json", timeout=TIMEOUT).stdout)

    def wait_guest(self, name: str, **fields: object) -> dict[str, Any]:
        """Wait until `status` on this host shows a guest with these fields, and return all its fields."""
        deadline = time.monotonic() + SETTLE_LIMIT
        while True:
            status = self.cluster_status()
            for guest in status.get("guests", ()):
                if {"name": name, **fields}.items() <= guest.items():
                    return dict(guest)
            assert time.monotonic() < deadline, f"{self.name} does not show {name} with {fields}: {status}"
            time.sleep(STATUS_INTERVAL)

    def close(self) -> None:
        self.power_off()
        for storage in self._storages:
            storage.close()
        super().close()


class TlsEtcd(EtcdCluster):
    """etcd with its data in memory, and with certificates from `checkpointd cluster certificates`."""

    def __init__(self, directory: Path, members: Sequence[Member], clients: Sequence[str]) -> None:
        """`clients`: the other machines, as that command takes them."""
        self.bundles = directory / "tls"
        machines = (*clients, *(f"{each.name}={each.address}" for each in members))
        run(*module_command("checkpointd.cli.main", "cluster", "certificates", *machines, "--out", str(self.bundles)))
        super().__init__(directory / "etcd", [replace(each, certificates=self.bundles / each.name) for each in members])
        run("mount", "--mkdir", "-t", "tmpfs", "etcd", str(self.directory))

    def join_command(self, host: Machine) -> tuple[str, ...]:
        names = ("--name", host.name, "--certificates", str(self.bundles / host.name))
        return "cluster", "join", "--etcd", self.endpoints, *names, "--no-start"

    def close(self) -> None:
        super().close()
        run("umount", str(self.directory))


@dataclass(frozen=True, slots=True)
class Guest:
    name: str
    uuid: str
    client: DurabilityClient

    def wait_served(self, limit: float = SETTLE_LIMIT) -> None:
        """Wait until a disk write that the client sends from now on is acknowledged."""
        saved = self.client.checker.saved
        until(lambda: self.client.checker.saved > saved + 1, f"a disk write of {self.name}", limit)


class Cluster(Closing):
    """The hosts with their agents, and etcd, set up with the commands of the manual."""

    def __init__(
        self,
        directory: Path,
        hosts: int = 2,
        *,
        members: Sequence[str] = (WITNESS,),
        join: Callable[[Host], Sequence[str]] = lambda host: ("--address", host.link),
        environment: Mapping[str, str] = {},
        faulty_storage: bool | str = True,
    ) -> None:
        """`members`: the machines that run etcd; a name that is not a host's adds a machine. `join` returns a host's
        further options of `cluster join`. `environment`: further variables on each host. `faulty_storage`: see Host;
        a name: only on that host.
        """
        self.guests: list[Guest] = []
        self._boots: dict[str, dict[float, str]] = defaultdict(dict)  # by UUID and Unix time: the host of each boot
        self._cuts: Counter[tuple[str, str]] = Counter()  # by source and destination address
        with ExitStack() as stack:
            create_bridge()
            self.hosts = [
                stack.enter_context(Host(name, n, directory, faulty_storage=faulty_storage in (True, name)))
                for n, name in enumerate(HOSTS[:hosts], 1)
            ]
            self.machines: dict[str, Machine] = {host.name: host for host in self.hosts}
            for number, name in enumerate(members, 100):
                if name not in self.machines:
                    self.machines[name] = stack.enter_context(Machine(name, number, directory))
            for machine in self.machines.values():
                machine.environment |= environment
                machine.boot()
            clients = [host.name for host in self.hosts if host.name not in members]
            self.etcd = stack.enter_context(TlsEtcd(directory, list(map(self._member, members)), clients)).start()
            for host in self.hosts:
                if host.name in members:
                    host.kill_member = functools.partial(self.etcd.kill, members.index(host.name))
                host.run(*self.etcd.join_command(host), *join(host))
                host.start_agent().ready()
            wait_ready(*self.hosts)
            self._stack = stack.pop_all()

    def _member(self, name: str) -> Member:
        """Return the etcd member of a machine, in the network namespace of its current boot."""
        machine = self.machines[name]
        return Member(name, machine.client_address, machine.network_prefix, None, CLIENT_PORT, PEER_PORT)

    def add_guest(
        self,
        host: Host,
        *options: str,
        disk: Sequence[str] = ("--disk", "2MiB"),
        memory: str = "4MiB",
        cold: bool = False,
    ) -> Guest:
        """Boot the guest g0, g1, ..., protect it with these options, and start its client. `disk`: the options for its
        disk, if any. `cold`: see DurabilityClient.
        """
        number = len(self.guests)
        name, port, uuid = f"g{number}", FIRST_PORT + number, f"{number:08}-0000-4000-8000-000000000000"
        names = ("--name", name, "--uuid", uuid, "--namespace", host.name, "--listen", f"0.0.0.0:{port}")
        process = host.start(name, "guest", *names, "--memory", memory, *disk)
        assert process.has_booted(), process.tail()
        host.run("protect", name, *options)
        addresses = {each.name: (each.client_address, port) for each in self.hosts}
        client = DurabilityClient(addresses, cold=cold, saves=bool(disk))
        self.guests.append(Guest(name, uuid, self._stack.enter_context(client)))
        return self.guests[-1]

    def close(self) -> None:
        self._stack.close()

    # ------------------------------------------------------------ faults

    def power_on(self, host: Host) -> None:
        """Boot a host that is off, and start its etcd member and its agent."""
        self._collect_boots(host)
        host.boot()
        for source, destination in +self._cuts:
            if source in (host.link, host.client_address):
                self._apply_cut(source, destination)
        for index, member in enumerate(self.etcd.members):
            if member.name == host.name:
                self.etcd.members[index] = replace(member, prefix=host.network_prefix)
                self.etcd.restart(index)
        host.start_agent()

    def cut(self, *paths: tuple[str, str]) -> Repair:
        """Drop the packets from each source to its destination: the addresses of hosts or etcd members on one
        network. Carriers stay. Cuts may overlap.
        """

        def change(by: int) -> None:
            for path in paths:
                self._cuts[path] += by
                if 0 in (self._cuts[path], self._cuts[path] - by):
                    self._apply_cut(*path)

        change(1)
        return lambda: change(-1)

    def cut_etcd(self, host: Host, *, only_replies: bool = False) -> Repair:
        """Cut a host off from etcd. If only the replies are lost, its compare-and-swaps are still applied."""
        paths = [(host.client_address, member.address) for member in self.etcd.members if member.name != host.name]
        return self.cut(*(path[::-1] if only_replies else path for path in paths))

    def cut_witness(self, host: Host, *ports: int) -> Repair:
        """Drop the witness's packets to a host, of the connections to these ports on either machine."""

        def change(verb: str) -> None:
            for side, port in product(("sport", "dport"), ports):
                rule = ("to", host.client_address, side, str(port), "blackhole")
                run(*self.machines[WITNESS].network_prefix, "ip", "rule", verb, *rule)

        change("add")
        return lambda: change("del")

    def _apply_cut(self, source: str, destination: str) -> None:
        cut = self._cuts[source, destination] > 0
        host = next(each for each in self.machines.values() if source in (each.link, each.client_address))
        if host.on:
            entry = (destination, "dev", "link" if source == host.link else "users")
            words = ("replace", *entry, "lladdr", NOWHERE, "nud", "permanent") if cut else ("del", *entry)
            run(*host.network_prefix, "ip", "neigh", *words)

    def etcd_alarm(self) -> Repair:
        """Raise etcd's alarm NOSPACE, as an exceeded quota does: reads succeed, and writes fail."""
        alarm = {"alarm": "NOSPACE", "memberID": self._post("maintenance/status")["header"]["member_id"]}
        self._post("maintenance/alarm", action="ACTIVATE", **alarm)
        return lambda: self._post("maintenance/alarm", action="DEACTIVATE", **alarm)

    def _post(self, method: str, **request: object) -> Any:
        bundle = self.etcd.bundles / HOSTS[0]
        context = ssl.create_default_context(cafile=bundle / "ca.crt")
        context.load_cert_chain(bundle / "client.crt", bundle / "client.key")
        direct = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )
        with direct.open(f"{self.etcd.urls[0]}/v3/{method}", json.dumps(request).encode(), SETTLE_LIMIT) as reply:
            return json.load(reply)

    # ------------------------------------------------------------ checks

    def settle(self, limit: float = SETTLE_LIMIT, interval: float = STATUS_INTERVAL) -> list[str]:
        """Wait until every guest is protected and has served its client. Return what is missing after `limit` s."""
        began = time.monotonic()
        while True:
            time.sleep(interval)
            code, text = self.hosts[0].call("status", timeout=TIMEOUT)
            unanswered = [guest.name for guest in self.guests if guest.client.last_reply < began]
            if code == 0 and not unanswered:
                return []
            if time.monotonic() > began + limit:
                return [f"not recovered; no reply from {unanswered}:\n{text}"]

    def _collect_boots(self, host: Machine) -> None:
        """Find the boots of guests in a host's input logs. Call this before the host boots, which deletes them."""
        for path in host.volumes.glob("*/*.inputs"):
            uuid, started_ns, _ = path.name.split(".")
            with suppress(StateError):  # the power failed before its header was written
                if inputlog.read(path).base_step == 0:
                    self._boots[uuid][int(started_ns) / 1e9] = host.name

    def boot_times(self, guest: Guest) -> list[tuple[float, str]]:
        """Return the Unix time and the host of each boot of a guest, in order, including the first one."""
        for host in self.hosts:
            self._collect_boots(host)
        return sorted(self._boots[guest.uuid].items())

    def boots(self, guest: Guest) -> int:
        """Return how often a guest has booted, including the first time."""
        return len(self.boot_times(guest))

    def violations(self) -> list[str]:
        """Return all that the clients and the hosts' logs show."""
        for host in self.hosts:
            self._collect_boots(host)
        found = [text for host in self.hosts for text in host.tracebacks()]
        for guest in self.guests:
            checker = guest.client.checker
            texts = [*checker.violations, *checker.unexplained(self._boots[guest.uuid])]
            found += (f"{guest.name}: {text}" for text in texts)
        return found

    def records(self) -> dict[str, list[TermRecord]]:
        return record_history(self.etcd, self.etcd.bundles / HOSTS[0])


def record_history(etcd: EtcdCluster, bundle: Path) -> dict[str, list[TermRecord]]:
    """Return every record that each guest has had, by UUID. etcd must have a quorum."""
    flags = (f"--cacert={bundle}/ca.crt", f"--cert={bundle}/client.crt", f"--key={bundle}/client.key")
    etcdctl = ("etcdctl", f"--endpoints={etcd.endpoints}", *flags, "--write-out=json")
    environment, records = {"PATH": os.environ["PATH"]}, defaultdict(list)
    put = subprocess.run([*etcdctl, "put", END, ""], env=environment, capture_output=True, check=True)
    last = json.loads(put.stdout)["header"]["revision"]
    with subprocess.Popen(
        [*etcdctl, "watch", "--prefix", "--rev=1", "/"], env=environment, stdout=subprocess.PIPE
    ) as watch:
        assert watch.stdout
        for entry in (event["kv"] for line in watch.stdout for event in json.loads(line)["Events"]):
            key = base64.b64decode(entry["key"]).decode()
            if key.endswith("/record"):
                records[key.split("/")[-2]].append(codec.loads(TermRecord, base64.b64decode(entry["value"])))
            if entry["mod_revision"] >= last:
                break
        watch.kill()
    return records
