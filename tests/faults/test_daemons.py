"""Beginnings and ends of a protection, with each daemon a process of its own, as its operator starts and ends it."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from checkpointd.daemon import registry
from checkpointd.daemon.client import held_alone
from checkpointd.daemon.control import send_command
from checkpointd.daemon.metrics import ExporterMetrics
from checkpointd.demo.proof import prove_guest, prove_image
from checkpointd.demo.rig import Daemon, Rig
from checkpointd.hypervisor.base import DomainInfo
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.hypervisor.embedded.kv import KvClient, UdpTransport
from checkpointd.util.errors import (
    DomainBusyError,
    FenceError,
    HostLostError,
    OwnershipError,
    ProtectionLostError,
    SplitBrainError,
    UsageError,
)
from checkpointd.util.spawn import module_command
from tests.support.oracles.leaks import nothing_leaks
from tests.support.oracles.resources import status_of
from tests.support.processes import state_of, until

DOMID = 4
PATIENCE = 60.0  # s; for an answer that a failure, and nothing else, keeps away
QUICK = ("--peer-timeout", "1s", "--engine-restart-timeout", "0s")
SILENCE_NS = 1_000_000_000  # as in QUICK


@dataclass
class Site:
    """A rig with one guest and what is asked of it."""

    rig: Rig
    guest: Daemon
    info: DomainInfo
    transport: UdpTransport

    @classmethod
    def build(cls, directory: Path, *arguments: str) -> Site:
        rig = Rig(directory)
        address = f"127.0.0.1:{rig.udp_port()}"
        try:
            guest = rig.guest_is_up(rig.guest(DOMID, "--listen", address, *arguments))
        except BaseException:
            rig.close()
            raise
        info = EmbeddedHypervisor("primary", rig.run_dir).find(domid=DOMID)
        return cls(rig, guest, info, UdpTransport(address))

    def client(self, name: str) -> KvClient:
        return KvClient(self.transport, name, patience=PATIENCE)

    def tell(self, words: str) -> None:
        self.transport.send(words.encode())

    def view(self) -> toolstack.GuestView:
        return toolstack.look(self.info)

    def runs_on(self) -> None:
        step = self.view().step
        self.tell(f"prober {step + 1} ping")
        until(lambda: self.view().step > step, "a step of the guest")

    def protect(self, *arguments: str, secondary: tuple[str, ...] = QUICK) -> tuple[Daemon, Daemon]:
        """(primary, secondary), the guest protected; both have said so, the secondary maybe after the primary."""
        standby = self.rig.secondary(*secondary).ready()
        primary = self.rig.primary(DOMID, "--interval", "20ms", *arguments)
        primary.state("protected")
        standby.state("standby")
        return primary, standby

    def checkpointd(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            module_command("checkpointd.cli.main", *arguments),
            env=self.rig.environment,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
            check=False,
        )

    def close(self) -> None:
        self.transport.close()
        self.rig.close()


@pytest.fixture
def site(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    """A rig with one guest. Parameter: the guest's arguments. Daemons are started where a stranger's modules lie."""
    arguments: tuple[str, ...] = getattr(request, "param", ("--memory", "4MiB"))
    strange = tmp_path / "strange"
    strange.mkdir()
    for name in ("json.py", "checkpointd.py"):
        (strange / name).write_text("raise SystemExit('a stranger runs')")
    monkeypatch.chdir(strange)
    with nothing_leaks():
        made = Site.build(tmp_path, *arguments)
        try:
            yield made
        finally:
            made.close()


# -------------------------------------------------------------------- ends


def test_sigterm_leaves_the_guest_running_unprotected(site: Site) -> None:
    primary, secondary = site.protect()
    assert site.view().shut
    for daemon in (primary, secondary):
        os.kill(daemon.pid, signal.SIGHUP)  # its terminal has gone
    until(lambda: all("SIGHUP" in daemon.tail() for daemon in (primary, secondary)), "their taking note of it")
    assert status_of(site.rig, primary)["state"] == "protected"
    assert primary.stop() == 0
    assert "asked to end by SIGTERM" in primary.tail()
    secondary.state("invalidated")
    view = site.view()
    assert not view.shut
    assert not view.engine
    assert site.client("after").set("key", "value").version == 1


def test_an_orderly_restart_of_the_standby_takes_no_guest_off_the_network(site: Site) -> None:
    """Users get answers while there is no secondary, and while the next one still has no whole epoch."""
    primary, secondary = site.protect()
    client = site.client("user")
    assert client.set("key", "before").version == 1
    assert secondary.stop() == 0, "the primary has let it go"
    assert client.set("key", "alone").version == 2
    stuck = site.rig.secondary(*QUICK, faults="secondary.before-ack=stop").ready()
    until(lambda: state_of(stuck.process.pid) == "T", "the first epoch of the new copy, which is never acked")
    assert client.get("key").value == "alone"
    stuck.kill()
    site.rig.secondary(*QUICK).ready().state("standby")
    primary.state("protected")
    assert client.set("key", "after").version == 3


def test_a_standby_does_not_end_while_its_replica_may_be_all_there_is(site: Site) -> None:
    """The guest's host and its engine die at the moment at which the standby gets SIGTERM."""
    primary, secondary = site.protect()
    assert site.client("user").set("key", "kept").version == 1
    primary.process.send_signal(signal.SIGSTOP)  # it cannot answer
    secondary.process.send_signal(signal.SIGTERM)
    site.guest.kill()
    primary.kill()
    assert secondary.wait() == 0, "ends once the guest runs here"
    assert site.client("user").get("key").value == "kept"


def test_a_standby_that_is_told_to_end_keeps_every_replica_of_a_machine_that_it_may_fence(site: Site) -> None:
    """One guest dies as its standby gets SIGTERM. A fence of its machine would end the other guest there, too."""
    primary, secondary = site.protect()
    address = f"127.0.0.1:{site.rig.udp_port()}"
    site.rig.guest_is_up(site.rig.guest(DOMID + 1, "--listen", address))
    site.rig.primary(DOMID + 1).state("protected")
    well = EmbeddedHypervisor("primary", site.rig.run_dir).find(domid=DOMID + 1).uuid
    since = secondary.catch_up()
    site.guest.kill()
    primary.kill()
    assert secondary.stop() == 0
    secondary.catch_up()
    said = secondary.notifications[since:]
    assert said.index(f"STATUS={site.info.uuid} active") < said.index(f"STATUS={well} retired")


def test_an_engine_that_is_told_to_end_does_not_retire_the_replica_of_a_guest_that_is_gone(site: Site) -> None:
    """The engine gets SIGTERM before it hears of its guest's death."""
    primary, secondary = site.protect()
    assert site.client("user").set("key", "kept").version == 1
    primary.process.send_signal(signal.SIGSTOP)
    site.guest.kill()
    primary.process.send_signal(signal.SIGTERM)
    primary.process.send_signal(signal.SIGCONT)
    assert primary.wait() == HostLostError.exit_code
    secondary.state("active")
    assert site.client("user").get("key").value == "kept"


def test_a_standby_that_is_lost_for_good_is_given_up_by_an_operators_word(site: Site) -> None:
    """The engine takes it, and only while the standby is silent."""
    primary, secondary = site.protect()
    site.client("user").set("key", "before")
    (entry,) = (entry for entry in registry.running(site.rig.run_dir) if entry.role == "primary")
    with pytest.raises(FenceError, match="is heard"):
        send_command(entry, "standalone", guest=site.info.uuid)
    secondary.kill()
    primary.state("holding")
    until(lambda: _takes(entry, site.info), "a silence that is long enough")
    assert site.client("after").set("key", "alone").version == 2
    site.rig.secondary(*QUICK).ready().state("standby")
    assert status_of(site.rig, primary)["term"] == 3, "the lost standby could have taken term 2"


def _takes(entry: registry.DaemonEntry, guest: DomainInfo) -> bool:
    try:
        return bool(send_command(entry, "standalone", guest=guest.uuid))
    except FenceError:
        return False


def test_it_is_given_up_where_no_engine_runs_any_more(site: Site) -> None:
    standalone = "standalone", site.info.name, "--force"
    primary, secondary = site.protect(secondary=("--peer-timeout", "1h"))
    primary.kill()
    refused = site.checkpointd(*standalone)
    assert refused.returncode == OwnershipError.exit_code
    assert "may fail over to it" in refused.stderr
    secondary.kill()
    assert site.view().shut
    own = ExporterMetrics()
    own.blocked_guests = lambda: held_alone(site.rig.run_dir, [])
    shut = f'checkpointd_output_blocked{{domain="{site.info.name}",role="exporter",uuid="{site.info.uuid}"}} 1.0'
    assert shut in own.text()
    assert "unprotected" in site.checkpointd(*standalone).stdout
    assert shut not in own.text()
    assert site.client("after").set("key", "alone").version == 1


def test_an_engine_does_not_forget_another_standby_that_may_start_its_guest(site: Site) -> None:
    primary, _ = site.protect(
        secondary=("--peer-timeout", "1h")
    )  # else it has the guest before the next engine is there
    primary.kill()
    elsewhere = site.rig.start("elsewhere", "primary", "--domid", str(DOMID), "--secondary", "127.0.0.1:1:2")
    assert elsewhere.wait() == UsageError.exit_code
    assert "may have a replica" in elsewhere.tail()


def test_a_survivor_may_have_any_standby(site: Site) -> None:
    """The one that started it here has nothing left to start."""
    primary, standby = site.protect()
    primary.kill()
    site.guest.kill()
    standby.state("active")
    words = ("--domid", str(DOMID), "--namespace", "secondary", "--secondary", "127.0.0.1:1:2")
    site.rig.start("back", "primary", *words).ready()


@pytest.mark.parametrize(("order", "code"), [("poweroff", 0), ("crash", 1), ("destroy", 0)])
def test_a_guest_that_ends_is_not_activated(site: Site, order: str, code: int) -> None:
    primary, secondary = site.protect()
    if order == "destroy":
        toolstack.destroy(site.info)
    else:
        site.tell(f"operator 1 {order}")
    assert primary.wait() == code
    secondary.state("invalidated")

    def domain() -> dict[str, Any]:
        found: dict[str, Any] = status_of(site.rig, secondary)["domains"][0]
        return found

    until(lambda: domain()["silent_ns"] > 2 * SILENCE_NS, "a silence that would activate")
    assert domain()["state"] == "invalidated"
    assert not EmbeddedHypervisor("secondary", site.rig.run_dir).domains()


def test_a_reboot_is_followed(site: Site) -> None:
    """Protection begins anew, on the new domid, for the same UUID."""
    primary, secondary = site.protect()
    site.client("before").set("key", "value")
    said = primary.catch_up()
    site.tell("operator 1 reboot")
    primary.state("protected", since=said)
    (again,) = EmbeddedHypervisor("primary", site.rig.run_dir).domains()
    assert again.uuid == site.info.uuid
    assert again.domid != site.info.domid
    assert status_of(site.rig, primary)["domid"] == again.domid
    assert site.client("after").get("key").value == ""
    (standby,) = status_of(site.rig, secondary)["domains"]
    assert standby["domid"] == again.domid
    secondary.catch_up()
    assert "active" not in " ".join(secondary.notifications)


# -------------------------------------------------------------------- the loss of the standby


def test_without_a_standby_the_output_is_held(site: Site) -> None:
    primary, secondary = site.protect("--on-peer-loss", "block", "--peer-timeout", "400ms")
    secondary.kill()
    said = primary.catch_up()
    primary.state("holding")
    site.tell("writer 1 set key value")
    until(lambda: site.view().held, "an answer held")
    site.runs_on()
    assert site.view().shut
    assert status_of(site.rig, primary)["on_peer_loss"] == "block"
    site.rig.secondary(*QUICK).ready()
    primary.state("protected", since=said)
    assert site.client("writer").set("key", "value").version == 1  # by the answer that was held


def test_without_a_standby_the_guest_runs_if_that_is_wanted(site: Site) -> None:
    """Silence is not enough: only once the secondary's process is found gone does the output open."""
    primary, secondary = site.protect("--on-peer-loss", "continue", "--peer-timeout", "400ms")
    os.kill(secondary.pid, signal.SIGSTOP)
    primary.state("holding")
    site.tell("writer 1 set key value")
    until(lambda: site.view().held, "an answer held")
    assert site.view().shut
    primary.catch_up()
    assert "unprotected" not in " ".join(primary.notifications)
    secondary.kill()
    primary.state("unprotected")
    assert site.client("writer").set("key", "value").version == 1
    assert not site.view().shut
    said = primary.catch_up()
    site.rig.secondary(*QUICK).ready()
    primary.state("protected", since=said)
    until(lambda: site.view().shut, "the output shut again")


def test_a_secondary_that_was_frozen_blames_nobody(site: Site) -> None:
    """A secondary that slept longer than --peer-timeout has heard nothing, which does not mean that the primary was
    silent: nothing is activated, and the session goes on.
    """
    primary, secondary = site.protect("--peer-timeout", "2s")
    session = status_of(site.rig, secondary)["domains"][0]["session"]
    secondary.catch_up()
    before = len(secondary.notifications)
    os.kill(secondary.pid, signal.SIGSTOP)
    primary.state("holding")  # after 2 s: twice the silence
    said = primary.catch_up()
    os.kill(secondary.pid, signal.SIGCONT)
    primary.state("protected", since=said)
    assert site.client("writer").set("key", "value").version == 1
    secondary.catch_up()
    assert secondary.notifications[before:] == []  # it was in standby all the while
    (domain,) = status_of(site.rig, secondary)["domains"]
    assert (domain["session"], domain["state"]) == (session, "standby")
    assert domain["stalls"] > 0


def test_a_second_engine_is_turned_away(site: Site) -> None:
    primary, _ = site.protect()
    second = site.rig.primary(DOMID)
    assert second.wait() == DomainBusyError.exit_code
    assert f"pid {primary.pid}" in second.tail()
    assert "state directory" not in second.tail()  # one of its own would make two engines of it
    assert site.client("writer").set("key", "value").version == 1
    assert status_of(site.rig, primary)["state"] == "protected"


@pytest.mark.parametrize("site", [("--memory", "16MiB", "--program", "dirty:4000@200")], indirect=True)
def test_a_guest_too_fast_for_the_link_is_given_up(site: Site) -> None:
    secondary = site.rig.secondary(*QUICK).ready()
    site.rig.environment["CHECKPOINTD_MAX_PRECOPY_ITERATIONS"] = "2"
    primary = site.rig.primary(DOMID, "--checkpoint-buffer", "1MiB")
    assert primary.wait() == ProtectionLostError.exit_code
    secondary.state("invalidated")
    assert not site.view().shut
    assert "protection is given up" in primary.tail()
    site.runs_on()


# -------------------------------------------------------------------- failovers


def test_a_frozen_primary_is_fenced(site: Site) -> None:
    primary, secondary = site.protect()
    answer = site.client("writer").set("key", "value")
    os.kill(primary.pid, signal.SIGSTOP)
    secondary.state("active")
    site.guest.wait()  # by the fence
    os.kill(primary.pid, signal.SIGCONT)
    assert primary.wait() == HostLostError.exit_code
    after = site.client("reader").get("key")
    assert (after.version, after.value) == (answer.version, answer.value)
    assert prove_guest(site.rig.run_dir, DOMID).equal


def test_a_guest_that_was_brought_back_is_protected_again(site: Site) -> None:
    """After a failover it has left the standby's side, and lives here as a new domain: its engine begins in the old
    term, and must not take that for the other side's guest.
    """
    _, secondary = site.protect()
    site.guest.kill()
    secondary.state("active")
    (there,) = EmbeddedHypervisor("secondary", site.rig.run_dir).domains()
    address = f"127.0.0.1:{site.rig.udp_port()}"
    # A live migration does not query the peer. Here, another state directory gets the guest past the start gate.
    words = "--listen", address, "--uuid", site.info.uuid, "--state-dir", str(site.rig.directory / "no-state")
    site.rig.guest_is_up(site.rig.guest(DOMID + 1, *words))
    assert site.rig.primary(DOMID + 1).wait() == SplitBrainError.exit_code  # the standby's side runs it
    toolstack.destroy(there)
    primary = site.rig.primary(DOMID + 1)
    primary.state("protected")
    assert status_of(site.rig, primary)["term"] == 3
    with closing(UdpTransport(address)) as transport:
        assert KvClient(transport, "writer", patience=PATIENCE).set("key", "value").version == 1


def test_a_replica_on_disk_and_kept_images(site: Site, tmp_path: Path) -> None:
    """A kept image is a stream that the command line accepts. The guest is activated from the image on disk."""
    keep, images = tmp_path / "keep", tmp_path / "images"
    site.rig.environment["CHECKPOINTD_KEEP_IMAGES"] = str(keep)
    _, secondary = site.protect(secondary=(*QUICK, "--replica-storage", "disk", "--replica-dir", str(images)))
    assert (images / f"{site.info.uuid}.image").stat().st_size == 4 << 20
    assert site.client("writer").set("key", "value").version == 1
    site.guest.kill()
    secondary.state("active")
    assert site.client("reader").get("key").value == "value"
    latest = keep / f"{site.info.uuid}.latest"
    verified = site.checkpointd("stream", "verify", str(latest))
    assert verified.returncode == 0, verified.stdout + verified.stderr
    logs = [site.rig.run_dir / "embedded" / "primary" / str(DOMID) / "input.log"]
    assert prove_image(latest, logs).equal
    assert prove_guest(site.rig.run_dir, DOMID).equal


def test_no_fencing_stays_visible(site: Site) -> None:
    _, secondary = site.protect(secondary=(*QUICK, "--unsafe-no-fencing"))
    shown = site.checkpointd("status")
    assert "UNSAFE" in shown.stdout, shown
    assert "unsafe-no-fencing" in shown.stdout
    document = json.loads(site.checkpointd("status", "--json").stdout)
    assert "unsafe-no-fencing" in json.dumps(document)
    assert secondary.process.poll() is None


def test_daemons_metrics_port_taken_still_protect_the_guest(site: Site) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        metrics = "--metrics", f"127.0.0.1:{taken.getsockname()[1]}"
        daemons = site.rig.secondary(*metrics), site.rig.primary(DOMID, *metrics)
        assert site.checkpointd("status", "--wait", "protected", "--timeout", "1m").returncode == 0
    for daemon in daemons:
        until(lambda: "cannot listen there" in daemon.log.read_text(), "the error in the log")  # noqa: B023 - called at once
        assert daemon.process.poll() is None


def test_guests_with_one_domid_in_two_namespaces_are_told_apart(tmp_path: Path) -> None:
    """One guest was started here, and the other came by a failover."""
    with Rig(tmp_path) as rig:
        rig.secondary().ready()
        for namespace in ("primary", "secondary"):
            rig.guest_is_up(rig.guest(DOMID, "--namespace", namespace, "--name", f"of-{namespace}"))
            rig.primary(DOMID, "--namespace", namespace).state("protected")
        engines = [entry for entry in registry.running(rig.run_dir) if entry.role == "primary"]
        assert {send_command(entry, "status")["domain"] for entry in engines} == {"of-primary", "of-secondary"}


def test_check_protected_guest_exits_with_zero(site: Site) -> None:
    site.rig.secondary()
    site.rig.primary(DOMID)
    assert site.checkpointd("status", "--wait", "protected", "--timeout", "1m").returncode == 0
    secondary = f"127.0.0.1:{site.rig.ports['control']}:{site.rig.ports['bulk']}"
    done = site.checkpointd("check", f"--domid={DOMID}", f"--secondary={secondary}")
    assert done.returncode == 0, done.stdout
    assert f"protects it, with the secondary at {secondary}" in done.stdout
