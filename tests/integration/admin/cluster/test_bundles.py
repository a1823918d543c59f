"""`cluster certificates`, and its script setup-etcd, which starts real members here."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, chdir, closing, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from http.client import HTTPSConnection
from pathlib import Path

import pytest
from cryptography import x509

from checkpointd.admin.cluster import certificates
from checkpointd.admin.status import EXPIRY_WARNING
from checkpointd.cli.main import main
from checkpointd.cluster import etcd
from checkpointd.cluster.agent.certificate_expiry import read_expiries
from checkpointd.cluster.etcd import EtcdClient, EtcdError
from checkpointd.cluster.membership import Membership
from deploy.demos.cluster_rig import ClusterHost
from deploy.demos.kv import KvClient, UdpTransport
from deploy.demos.ports import free_port
from tests.support import ROOT
from tests.support.harness.prerequisites import missing, skip_if
from tests.support.harness.processes import TIMEOUT, send_signal, until
from tests.support.rigs.etcd import store_of

# Runs etcd with the environment file that the unit's drop-in names.
SYSTEMCTL = """#!/bin/sh
case $1 in
start)
    set -a
    . "$(sed -n 's/^EnvironmentFile=\\(..*\\)/\\1/p' "$DESTDIR/etc/systemd/system/etcd.service.d/checkpointd.conf")"
    eval "$(sed -n 's/^Environment=//p' "$DESTDIR/etc/systemd/system/etcd.service.d/checkpointd.conf")"
    flock --no-fork "$DESTDIR/lock" etcd >>"$DESTDIR/log" 2>&1 &
    echo $! >"$DESTDIR/pid"
    ;;
stop)
    [ ! -e "$DESTDIR/pid" ] || kill -9 "$(cat "$DESTDIR/pid")"
    rm -f "$DESTDIR/pid"
    flock "$DESTDIR/lock" true
    ;;
esac
"""


@dataclass
class Machines:
    """Root directories of machines, each with a loopback address that no other test process uses."""

    directory: Path

    def address(self, name: str) -> str:
        pid = os.getpid()
        return f"127.{pid >> 8 & 255 or 1}.{pid & 255}.{10 + 'abcd'.index(name)}"

    def certificates(self, members: str, *clients: str) -> int:
        machines = [f"{name}={self.address(name)}" for name in members]
        return main(["cluster", "certificates", *machines, *clients, "--out", str(self.directory / "out")])

    def shell(self, name: str, script: str) -> subprocess.CompletedProcess[str]:
        root = self.directory / name
        (root / "var/lib/etcd").mkdir(parents=True, exist_ok=True)
        environment = {"PATH": f"{self.directory}/bin:{os.environ['PATH']}", "DESTDIR": str(root)}
        return subprocess.run(
            ["sh", "-ec", script], env=environment, cwd=self.directory, capture_output=True, text=True, check=False
        )

    def setup(self, name: str, options: str = "") -> subprocess.CompletedProcess[str]:
        skip_if(missing("etcd", "etcdctl"))
        return self.shell(name, f"sh out/{name}/setup-etcd {options}")

    def join(self, name: str, options: str = "") -> subprocess.CompletedProcess[str]:
        skip_if(missing("etcd", "etcdctl"))
        ports = " ".join(
            f"--{kind}-port={port + ord(name)}" for port, kind in ((100, "agent"), (200, "control"), (300, "bulk"))
        )
        command = f"'{sys.executable}' -m checkpointd.cli.main cluster join out/{name} --state-dir={name}/state {ports}"
        return self.shell(name, f"CHECKPOINTD_CONFIG=/dev/null CHECKPOINTD_TIMEOUT_FACTOR=5 {command} {options}")

    def etcdctl(self, name: str, arguments: str) -> subprocess.CompletedProcess[str]:
        return self.shell(name, f". {name}/etc/etcd/checkpointd/etcdctl.env; etcdctl {arguments}")

    def request(self, member: str, bundle: str, operation: etcd.Clause) -> etcd.Reply:
        replies = []
        # A starting member may not reply, so a request must time out to be repeated.
        with EtcdClient([f"https://{self.address(member)}"], self.directory / "out" / bundle, timeout=10) as client:

            def attempt() -> bool:
                with suppress(EtcdError):
                    replies.append(client.transaction((), [operation], cluster_id=None))
                return bool(replies)

            until(attempt, f"a reply from {member}", 2 * TIMEOUT)
        return replies[0]


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    (tmp_path / "bin").mkdir()
    for name, script in (("systemctl", SYSTEMCTL), ("chown", "#!/bin/sh\n")):
        (tmp_path / "bin" / name).write_text(script)
        (tmp_path / "bin" / name).chmod(0o755)
    yield Machines(tmp_path)
    for file in tmp_path.glob("*/pid"):
        send_signal(int(file.read_text()), signal.SIGKILL)


def start_three(machines: Machines) -> str:
    """Set up three members, store a key, and return the cluster ID."""
    assert machines.certificates("abc") == 0
    for name in "abc":
        result = machines.setup(name)
        assert result.returncode == 0, result.stderr
    for name in "abc":  # two make a quorum, and a member that is killed during its bootstrap may not start again
        machines.request(name, name, etcd.get("/key"))
    return machines.request("a", "b", etcd.put("/key", b"old")).cluster_id


@pytest.mark.slow
def test_three_members_start_from_bundles_and_accept_later_host(machines: Machines) -> None:
    cluster_id = start_three(machines)
    assert list(machines.directory.glob("out/*/token")) == []
    assert "TOKEN" not in (machines.directory / "a/etc/etcd/checkpointd/etcd.env").read_text()
    assert machines.certificates("", "later") == 0
    assert machines.shell("c", "systemctl stop etcd; systemctl start etcd").returncode == 0
    reply = machines.request("c", "later", etcd.get("/key"))
    assert (reply.cluster_id, reply.ranges[0].values) == (cluster_id, {"/key": b"old"})
    unit = (machines.directory / "c/etc/systemd/system/etcd.service.d/checkpointd.conf").read_text()
    dropped = re.findall(r"(?m)^LogFilterPatterns=~(.*)", unit)
    warnings = re.findall(".*gRPC-gateway.*", (machines.directory / "c/log").read_text())
    assert [line for line in warnings if not any(each in line for each in dropped)] == [], "each request is logged"
    assert "already set up" in machines.setup("a").stdout
    anonymous = f"--endpoints=https://{machines.address('a')}:2379 --cacert=out/a/ca.crt --command-timeout=1s"
    assert machines.shell("a", f"etcdctl {anonymous} get /key").returncode


@pytest.mark.slow
def test_join_with_bundles_waits_for_the_quorum_and_can_be_repeated(machines: Machines) -> None:
    root = machines.directory
    assert machines.certificates("abc") == 0
    alone = machines.join("b", "--timeout=1ms")
    assert (alone.returncode != 0, "stays set up. Repeat" in alone.stderr) == (True, True), alone
    with ThreadPoolExecutor() as pool:
        (root / "output").touch()
        first = pool.submit(machines.join, "b", ">output")
        until(lambda: first.done() or "no quorum yet" in (root / "output").read_text(), "the wait", 3 * TIMEOUT)
        assert "is running" in machines.join("c", "--etcd-only").stdout
        assert first.result().returncode == 0, first.result()
    assert "a joined (2 hosts)" in machines.join("a").stdout
    assert Membership.load(root / "c/state") is None
    assert list(root.glob("out/*/token")) == []

    # A host without a member gets the URLs of the first run.
    assert machines.certificates("", "x") == 0
    assert "x joined (3 hosts)" in machines.join("x").stdout
    urls = [f"https://{machines.address(name)}:2379" for name in "abc"]
    assert [sorted(Membership.require(root / name / "state").endpoints) for name in "abx"] == [urls] * 3

    # A repetition neither restarts the member, nor returns to the URL of an expelled one.
    pid = (root / "a/pid").read_text()
    assert machines.join("a", f"--etcd={urls[0]},{urls[1]}").returncode == 0
    assert json.loads(machines.join("a", "--json").stdout)["changed"] is False
    assert ((root / "a/pid").read_text(), Membership.require(root / "a/state").endpoints) == (pid, tuple(urls[:2]))

    machines.shell("c", "systemctl stop etcd")
    assert machines.certificates("ab", f"d={machines.address('c')}") == 0
    assert "Add --in-place-of NAME" in machines.join("d").stderr
    replaced = machines.join("d", "--in-place-of c")
    assert "d joined (4 hosts)" in replaced.stdout, replaced


def test_setup_again_ends_an_interrupted_bootstrap_and_refuses_another_bundle(machines: Machines) -> None:
    machines.certificates("a")
    (machines.directory / "bin/systemctl").write_text(
        '#!/bin/sh\n[ "$1" != start ] || { mkdir -p "$DESTDIR/var/lib/etcd/checkpointd/member/wal"; exit 1; }\n'
    )
    assert [machines.setup("a").returncode for _ in range(2)] == [1, 3]
    assert "TOKEN" not in (machines.directory / "a/etc/etcd/checkpointd/etcd.env").read_text()
    assert not (machines.directory / "out/a/token").exists()
    machines.certificates("a", "--renew")
    assert "--renew` first" in machines.join("a").stderr


@pytest.mark.parametrize("arguments", ["", "out", "out/x --etcd-only", "out/x --in-place-of a", "out/a --etcd ftp://a"])
def test_join_with_bad_input_changes_nothing(machines: Machines, arguments: str) -> None:
    machines.certificates("a", "x")
    with chdir(machines.directory):
        assert main(["cluster", "join", *arguments.split(), "--state-dir=state"]) == 2
    assert not (machines.directory / "state/cluster").exists()


def test_member_accepts_only_the_members_addresses(machines: Machines, capsys: pytest.CaptureFixture[str]) -> None:
    allow = "systemctl set-property etcd IPAddressAllow=ADDRESS"
    assert machines.certificates("a", "b=2001:db8::2", "c=192.0.2.3", "later") == 0
    assert allow in capsys.readouterr().out
    (machines.directory / "bin/systemctl").write_text(
        '#!/bin/sh\n[ "$1" != start ] || mkdir -p "$DESTDIR/var/lib/etcd/checkpointd/member/wal"\n'
    )
    assert allow in machines.setup("a").stdout
    unit = (machines.directory / "a/etc/systemd/system/etcd.service.d/checkpointd.conf").read_text()
    assert f"\nIPAddressDeny=any\nIPAddressAllow=localhost {machines.address('a')} 2001:db8::2 192.0.2.3\n" in unit
    priority = re.compile(r"(?m)^(?:Nice|OOMScoreAdjust)=.*")
    for name in ("checkpointd", "checkpointd-primary@", "checkpointd-secondary"):
        daemon = (ROOT / f"deploy/systemd/{name}.service").read_text()
        assert set(priority.findall(daemon)) == set(priority.findall(unit)), "one daemon could starve another"


@pytest.mark.parametrize(
    ("version", "programs", "restorer"),
    [
        ("3.4.23", "etcdctl", "etcdctl"),
        ("3.4.23", "etcdctl etcdutl", "etcdctl"),  # that etcdutl is of another release
        ("3.5.16", "etcdctl", "etcdctl"),
        ("3.6.5", "etcdctl etcdutl", "etcdutl"),
        ("3.40.0", "etcdctl etcdutl", "etcdutl"),
        ("3.6.5", "etcdctl", None),
    ],
)
def test_restore_uses_the_program_that_can_restore_in_that_release(
    machines: Machines, version: str, programs: str, restorer: str | None
) -> None:
    machines.certificates("a")
    directory = machines.directory / "bin"
    scripts = {name: f'echo "{name} $1 $2 has failed"; exit 1' for name in programs.split()}
    for name, script in (scripts | {"etcd": f"echo etcd Version: {version}"}).items():
        (directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (directory / name).chmod(0o755)
    for name in ("dirname", "env", "rm", "sed", "sh", "sha256sum", "tail", "tr"):  # but no etcdutl of this machine
        (directory / name).symlink_to(shutil.which(name) or name)
    error = machines.shell("a", f"touch backup; PATH={directory} sh out/a/setup-etcd --restore backup").stderr
    assert (f"{restorer} snapshot restore has failed" if restorer else "etcdutl is not installed") in error
    assert "Nothing was changed" in error


def test_refused_connection_is_not_followed_by_a_tls_probe(machines: Machines, monkeypatch: pytest.MonkeyPatch) -> None:
    machines.certificates("a")
    monkeypatch.setattr(etcd.Endpoint, "_handshake_failure", lambda _: pytest.fail("it may take a whole timeout"))
    client = EtcdClient([f"https://{machines.address('a')}"], machines.directory / "out/a")
    with client, pytest.raises(EtcdError, match="Connection refused"):
        client.transaction((), [etcd.get("/key")], cluster_id=None)


@pytest.mark.campaign
def test_documented_restore_and_member_replacement_work(machines: Machines) -> None:
    cluster_id = start_three(machines)
    assert machines.etcdctl("a", "snapshot save backup").returncode == 0
    machines.request("a", "a", etcd.put("/key", b"new"))
    for name in "abc":
        machines.shell(name, "systemctl stop etcd")
    for name in "abc":
        result = machines.setup(name, "--restore backup")
        assert result.returncode == 0, result.stderr
    reply = machines.request("b", "b", etcd.get("/key"))
    assert reply.cluster_id != cluster_id
    assert reply.ranges[0].values == {"/key": b"old"}
    assert list(machines.directory.glob("a/var/lib/etcd/checkpointd.old.*/checkpointd/member/wal"))

    assert machines.certificates("abd") == 0
    members = machines.etcdctl("a", "member list").stdout
    assert "Add --in-place-of NAME" in machines.setup("d").stderr
    assert "has no member x" in machines.setup("d", "--in-place-of x").stderr
    assert "c is healthy" in machines.setup("d", "--in-place-of c").stderr
    machines.shell("b", "systemctl stop etcd")
    machines.request("a", "a", etcd.get("/key"))
    assert "This bundle is for the members" in machines.setup("d", "--in-place-of b").stderr
    machines.shell("c", "systemctl stop etcd")
    assert "Nothing was changed" in machines.setup("d", "--in-place-of c").stderr
    machines.shell("b", "systemctl start etcd")
    machines.request("b", "b", etcd.get("/key"))
    assert machines.etcdctl("a", "member list").stdout == members
    assert not (machines.directory / "d/etc").exists()

    (machines.directory / "d/etc").touch()  # interrupts the script after it has changed the members
    assert "c was removed" in machines.setup("d", "--in-place-of c").stdout
    (machines.directory / "d/etc").unlink()
    result = machines.setup("d", "--in-place-of c")
    assert result.returncode == 0, result.stderr
    assert machines.request("d", "d", etcd.get("/key")).cluster_id == reply.cluster_id


@pytest.mark.campaign
def test_documented_replacement_of_a_lost_host_protects_its_guest(machines: Machines, short_tmp_path: Path) -> None:
    """Step 8 of docs/guide/cluster.md. Host d gets the address and the ports of the lost host b."""
    start_three(machines)
    urls = ",".join(f"https://{machines.address(name)}:2379" for name in "abc")
    ports = [f"--{kind}-port={free_port()}" for kind in ("agent", "control", "bulk")]
    with ExitStack() as stack:

        def join(name: str, *options: str) -> ClusterHost:
            host = stack.enter_context(ClusterHost(short_tmp_path / name, name))
            host.join(urls, f"--certificates={machines.directory}/out/{name}", *options)
            host.power_on()
            return host

        def lose(host: ClusterHost) -> None:
            host.power_off()
            machines.shell(host.name, "systemctl stop etcd")

        a, b = join("a"), join("b", *ports)
        address = str(b.create_guest("web", "--memory", "4MiB", "--disk", "4MiB").config["address"])
        until(lambda: not b.call("protect", "web").returncode, "a ready standby")
        client = KvClient(stack.enter_context(closing(UdpTransport(address))), "client", timeout=TIMEOUT)
        client.set("k", "only in memory")
        lose(b)
        until(lambda: "b down" in a.call("status").stdout, "the lost host in the status")
        assert client.get("k").value == "only in memory"

        a.run("cluster", "remove", "b")
        assert machines.certificates("a", f"d={machines.address('b')}", f"c={machines.address('c')}") == 0
        result = machines.setup("d", "--in-place-of b")
        assert result.returncode == 0, result.stderr
        d = join("d", *ports)
        d.wait_for(lambda status: status["health"] == "healthy" and status["protected"], "a healthy cluster")

        lose(a)  # the failover needs the new host's replica, and its etcd member for the quorum
        assert client.get("k").value == "only in memory"


def connect(machines: Machines, member: str, port: int, credential: str) -> HTTPSConnection:
    context, path = (
        ssl.create_default_context(cafile=machines.directory / "out/ca/ca.crt"),
        machines.directory / credential,
    )
    context.load_cert_chain(f"{path}.crt", f"{path}.key")
    return HTTPSConnection(machines.address(member), port, timeout=TIMEOUT, context=context)


def is_served(connection: HTTPSConnection) -> bool:
    try:
        connection.request("GET", "/version")
        return b"etcdserver" in connection.getresponse().read()
    except (ssl.SSLError, ConnectionError):
        return False


def follow_guide(machines: Machines, section: str, values: dict[str, str]) -> None:
    """Run the commands of a section of the guide in home/NAME, with these replacements."""
    text = (ROOT / "docs/guide/etcd.md").read_text().partition(f"## {section}\n")[2].partition("\n## ")[0]
    values |= {"alpha": "a", "beta": "b", "gamma": "c", "delta": "d"}
    values |= {f"192.0.2.{n}": machines.address(name) for n, name in enumerate("abcd", 1)}
    text = re.sub("|".join(values), lambda match: values[match[0]], text)
    for name, program, arguments in re.findall(r"^(\w)# +(\w+) (.*)", text, re.MULTILINE):
        (home := machines.directory / "home" / name).mkdir(exist_ok=True)
        if program == "checkpointd":
            with chdir(home):
                assert main([*arguments.split(), f"--state-dir={home}/state"]) == 0
        else:
            line = re.sub(r"scp (.*) (\w):", r"mkdir -p ../\2; cp \1 ../\2/", f"{program} {arguments}")
            settings = f". {name}/etc/etcd/checkpointd/etcdctl.env;" if program == "etcdctl" else ""
            until(partial(succeeds, machines, name, f"{settings} cd {home}; {line}"), line, 2 * TIMEOUT)


def succeeds(machines: Machines, name: str, script: str) -> bool:
    """A step may fail during an election, and can be repeated."""
    result = machines.shell(name, script)
    print(result.stderr)  # noqa: T201 - for the report of a failure
    return result.returncode == 0 or "member not found" in result.stderr  # after a removal that has timed out


@pytest.mark.slow
def test_documented_expulsion_of_a_stolen_host(machines: Machines) -> None:
    """c is a host and a member. It keeps running, has certificates from before a renewal, and adds the host spare."""
    start_three(machines)
    root = machines.directory

    def urls(names: str) -> str:
        return ",".join(f"https://{machines.address(name)}:2379" for name in names)

    def join(name: str, bundle: str) -> int:
        ports = (f"--{kind}-port={free_port()}" for kind in ("agent", "control", "bulk"))
        paths = (f"--certificates={root / bundle}", f"--state-dir={root}/home/{name}/state")
        return main(["cluster", "join", f"--etcd={urls('abc')}", f"--name={name}", *paths, *ports])

    def served(members: str, port: int, *credentials: str) -> set[bool]:
        with ExitStack() as stack:
            opened = (connect(machines, name, port, each) for name in members for each in credentials)
            return {is_served(stack.enter_context(closing(each))) for each in opened}

    shutil.copytree(root / "out/c", root / "old")
    assert machines.certificates("abc", "--renew") == 0
    for bundle, copy in (("c", "new"), ("b", "home/b/b"), ("b", "stale")):
        shutil.copytree(root / "out" / bundle, root / copy)
    assert [join("a", "out/a"), join("b", "out/b"), join("c", "new"), join("spare", "old")] == [0] * 4
    (root / "home/a/bundles").symlink_to(root / "out")
    stolen = ("old/client", "new/client", "old/member", "new/member")
    assert served("ab", 2379, *stolen) == served("ab", 2380, *stolen[2:]) == {True}
    member = machines.request("c", "c", etcd.get("/key")).member_id

    with closing(connect(machines, "b", 2379, "old/client")) as established:
        assert is_served(established)
        follow_guide(machines, "Expel a stolen host", {"ID": member, "URLS": urls("abd")})
        assert not is_served(established)

    machines.request("d", "d", etcd.get("/key"))
    for options in ("--renew", "--restore backup"):
        assert "valid again" in machines.shell("b", f"sh stale/setup-etcd {options}").stderr
    assert served("abd", 2379, "out/a/client") == served("abd", 2380, "out/a/member") == {True}
    assert served("abd", 2379, *stolen) == served("abd", 2380, *stolen, "out/a/client") == {False}
    with EtcdClient([urls("a")], root / "new", timeout=TIMEOUT) as client, pytest.raises(EtcdError, match="revoked"):
        client.transaction((), [etcd.get("/key")], cluster_id=None)
    with store_of(Membership.require(root / "home/b/state")) as cluster:
        assert [host.name for host in cluster.read().hosts.values()] == ["a", "b"]


def test_revocation_list_only_grows_and_needs_a_known_name(machines: Machines) -> None:
    machines.certificates("ab", "x")
    assert [machines.certificates("", "--revoke", name) for name in ("typo", "ca", "../a")] == [2] * 3
    for arguments in ("--revoke=b", "--revoke=x", "--revoke=x", "x", "--revoke=x"):
        assert machines.certificates("", arguments) == 0
    machines.certificates("a", "--renew")
    assert len(x509.load_der_x509_crl((machines.directory / "out/a/revoked.crl").read_bytes())) == 4


@pytest.mark.parametrize("used", ["etc/default/etcd", "etc/systemd/system/etcd.service.d/own.conf"])
def test_setup_with_etcd_in_use_changes_nothing(machines: Machines, used: str) -> None:
    machines.certificates("a")
    file = machines.directory / "a" / used
    file.parent.mkdir(parents=True)
    file.write_text("# a comment\nETCD_NAME=own\n")
    assert "--replace" in machines.setup("a").stderr
    assert not (machines.directory / "a/etc/etcd").exists()


@pytest.mark.parametrize(("etcdctl", "accepted"), [("true", True), ("echo /key", False), ("exit 1", False)])
def test_setup_replaces_default_member_only_if_empty(machines: Machines, etcdctl: str, accepted: bool) -> None:
    machines.certificates("a")
    (machines.directory / "a/var/lib/etcd/default").mkdir(parents=True)
    (machines.directory / "bin/etcdctl").write_text(f"#!/bin/sh\n{etcdctl}\n")
    (machines.directory / "bin/etcdctl").chmod(0o755)
    assert (machines.setup("a").returncode == 0) == accepted
    assert (machines.directory / "a/var/lib/etcd/default").exists()


@pytest.mark.parametrize("step", ["stop", "daemon-reload", "enable"])
def test_setup_continues_after_it_has_stopped_the_default_member(machines: Machines, step: str) -> None:
    machines.certificates("a")
    (machines.directory / "a/var/lib/etcd/default").mkdir(parents=True)
    (machines.directory / "bin/etcdctl").write_text('#!/bin/sh\n[ ! -e "$DESTDIR/stopped" ]\n')
    (machines.directory / "bin/etcdctl").chmod(0o755)
    script = '#!/bin/sh\ntouch "$DESTDIR/stopped"\n'
    script += '[ "$1" != start ] || mkdir -p "$DESTDIR/var/lib/etcd/checkpointd/member/wal"\n'
    for end, code in ((f'[ "$1" != {step} ]\n', 1), ("", 0)):
        (machines.directory / "bin/systemctl").write_text(script + end)
        assert machines.setup("a").returncode == code


@pytest.mark.parametrize("arguments", ["a=host", "a=0.0.0.0", "a=::1 a=::2", "a=::1 b=::1", "ca=::1", "../a=::1", "a"])
def test_certificates_with_bad_input_writes_nothing(machines: Machines, arguments: str) -> None:
    assert machines.certificates("", *arguments.split()) == 2
    assert not (machines.directory / "out").exists()


def test_certificates_for_later_member_prints_replacement(
    machines: Machines, capsys: pytest.CaptureFixture[str]
) -> None:
    machines.certificates("abc")
    assert "--in-place-of" not in capsys.readouterr().out
    machines.certificates("abd")
    assert "`--in-place-of OLD`" in capsys.readouterr().out


def test_setup_on_wrong_machine_changes_nothing(machines: Machines) -> None:
    assert machines.certificates("", "a=203.0.113.77") == 0
    assert "does not have that address" in machines.setup("a").stderr
    assert not (machines.directory / "a/etc").exists()


def test_certificates_again_changes_no_file_and_keeps_keys_private(machines: Machines) -> None:
    out = machines.directory / "out"
    machines.certificates("ab")
    shutil.rmtree(out / "b")
    before = {file: file.read_bytes() for file in out.glob("*/*") if file.name != "b.serials"}
    assert machines.certificates("ab") == 0
    assert {file: file.read_bytes() for file in before} == before
    assert not (out / "b/token").exists()
    assert [path for path in out.rglob("*") if path.stat().st_mode & 0o077] == []


@pytest.mark.slow
def test_expiring_certificates_are_reported_until_the_documented_renewal(
    machines: Machines, short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(certificates, "LIFETIME", timedelta(days=29))
        machines.certificates("a")
    assert machines.setup("a").returncode == 0
    machines.request("a", "a", etcd.get("/key"))
    bundle = machines.directory / "out/a"
    shutil.copytree(bundle, bundle.with_name("old"))
    ports = [f"--{kind}-port={free_port()}" for kind in ("agent", "control", "bulk")]
    join = (
        "cluster",
        "join",
        f"--etcd=https://{machines.address('a')}",
        f"--certificates={bundle}",
        "--name=a",
        *ports,
    )
    with ClusterHost(short_tmp_path / "a", "a") as host:
        host.run(*join)
        host.power_on()
        status = host.wait_for(lambda status: bool(status["warnings"]), "a warning")
        assert (status["health"], status["protected"]) == ("degraded", True)
        assert all(f"{kind} certificate" in status["warnings"][0]["message"] for kind in ("client", "CA", "server"))

        assert machines.certificates("a", "--renew") == 0
        machines.request("a", "a", etcd.get("/key"))
        assert machines.setup("a", "--renew").returncode == 0
        machines.request("a", "old", etcd.get("/key"))
        host.run(*join)
        expiries = read_expiries(Membership.require(host.state_dir), TIMEOUT)
        assert [each > time.time() + EXPIRY_WARNING for each in expiries.values()] == [True] * 3
