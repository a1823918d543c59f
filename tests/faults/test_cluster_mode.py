"""The daemons and the start gate of a managed guest, as real processes. The test takes the part of both agents."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from checkpointd.cluster.machine.problems import NO_QUORUM
from checkpointd.daemon.agent_wake import WakeListener
from checkpointd.daemon.control import send_command
from checkpointd.daemon.dispatch import Request
from checkpointd.ha import permits, requests
from checkpointd.ha.ownership import PeerAddress
from checkpointd.ha.term import Cause, TermRecord, host_id
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import DaemonError, OwnershipError
from checkpointd.wire.keys import KeyStore
from deploy.demos import embedded
from deploy.demos.rig import PATIENCE, Daemon, Rig
from tests.support.fakes.local_host import POLL
from tests.support.harness import timeouts
from tests.support.harness.clock import NEVER
from tests.support.harness.processes import until
from tests.support.rigs.daemon_clocks import clock_of, wait_for_last_messages
from tests.support.rigs.embedded_hosts import NAME, UUID, Host

pytestmark = pytest.mark.slow


class Member(Host):
    """A host with its own key, and the actions of its agent."""

    def __init__(self, directory: Path, address: str) -> None:
        keys = directory.with_suffix(".keys")
        keys.mkdir(mode=0o700)
        super().__init__(directory, directory.name, keys, address)
        self.keys = KeyStore(keys)
        self.key = self.keys.own().public
        self.id = host_id(self.key.decode())
        self.endpoint = PeerAddress("127.0.0.1", self.ports["control"], self.key.decode(), self.ports["bulk"])

    def run_secondary(self, faults: str = "") -> Daemon:
        secondary = self.start_secondary(faults, NEVER)
        self.command("secondary", POLL)
        return secondary

    def adopt(self, record: TermRecord, peer: Member | None = None) -> None:
        permits.adopt(self.records, self.run_dir, UUID, self.id, record, peer.endpoint if peer else None)

    def start_engine(self, *arguments: str) -> Daemon:
        selection = "--uuid", UUID, "--namespace", self.namespace
        options = "--no-metrics", "--interval=20ms", "--heartbeat=50ms"
        return self.start("primary", "primary", *selection, *options, *arguments)

    def command(self, role: str, request: Request[Any]) -> Any:
        return send_command(self.entries(role)[0], request)

    def replica(self) -> dict[str, Any]:
        return next(iter(self.status("secondary").get("domains", ())), {})

    def await_replica(self, state: str) -> None:
        until(lambda: self.replica().get("state") == state, f"the state {state} of the replica", PATIENCE)

    def lose_peer(self) -> None:
        """Expire the heartbeat timeout of this host's secondary."""
        secondary = next(daemon for daemon in reversed(self.daemons) if daemon.name == "secondary")
        wait_for_last_messages(self)  # each restarts the timeout
        clock_of(secondary).expire(lambda: self.replica().get("state") == "peer-lost", "the heartbeat timeout")

    def claim(self, term: int) -> None:
        self.lose_peer()
        self.command("secondary", requests.Claim(guest=UUID, term=term))

    def promote(self, record: TermRecord) -> None:
        self.command("secondary", requests.Promote(guest=UUID, record=record))

    def detach(self, engine: Daemon) -> None:
        self.command("primary", requests.Detach())
        assert engine.wait() == 0, engine.tail()

    def is_blocked(self) -> bool:
        return toolstack.query(self.hypervisor.find(uuid=UUID)).buffering


@dataclass
class Cluster:
    alpha: Member
    beta: Member
    record: TermRecord  # as in etcd

    def compare_and_swap(self, owner: Member, standby: Member | None, cause: Cause) -> TermRecord:
        self.record = self.record.next(owner.id, standby.id if standby else None, cause)
        return self.record

    def protect(self, owner: Member, standby: Member) -> Daemon:
        owner.adopt(self.compare_and_swap(owner, standby, Cause.STANDBY), standby)
        standby.adopt(self.record, owner)
        engine = owner.start_engine()
        engine.state("protected")
        return engine


@pytest.fixture
def cluster(short_tmp_path: Path) -> Iterator[Cluster]:
    """Alpha owns the guest, which is not running yet."""
    directory, address = short_tmp_path, f"127.0.0.1:{Rig.udp_port()}"
    with Member(directory / "a", address) as alpha, Member(directory / "b", address) as beta:
        for member in (alpha, beta):
            member.keys.set_cluster_keys({each.id: each.key for each in (alpha, beta)})
        record = TermRecord(1, alpha.id, None, Cause.PROTECT)
        alpha.adopt(record)
        yield Cluster(alpha, beta, record)


def test_guest_moves_there_and_back_and_there_without_restart_of_secondaries(cluster: Cluster) -> None:
    alpha, beta = cluster.alpha, cluster.beta
    alpha.run_secondary()
    beta.run_secondary()
    guest = alpha.boot()
    engine = cluster.protect(alpha, beta)
    assert beta.replica()["fence_problem"] is None
    alpha.write("one")

    with closing(WakeListener(beta.run_dir)) as agent, socket.socket(fileno=socket.dup(agent.fileno())) as wake_ups:
        engine.kill()
        guest.kill()
        beta.claim(2)
        beta.await_replica("claimed")
        assert wake_ups.recv(1, socket.MSG_DONTWAIT) == b""
    assert beta.has("one"), "the disks are synced before the claim is shown"
    beta.promote(cluster.compare_and_swap(beta, None, Cause.FAILOVER))
    beta.await_replica("active")
    assert beta.read() == "one"
    with pytest.raises(OwnershipError, match="may have run"):
        beta.command("secondary", requests.CancelPromotion(guest=UUID))

    for old, new, value in ((beta, alpha, "two"), (alpha, beta, "three")):
        engine = cluster.protect(old, new)
        old.write(value)
        old.command("primary", requests.Switchover())
        new.await_replica("claimed")
        assert new.replica()["handover"]
        new.promote(cluster.compare_and_swap(new, None, Cause.SWITCHOVER))
        new.await_replica("active")
        assert new.read() == value
        old.adopt(cluster.record, new)
        old.detach(engine)
        old.hypervisor.destroy(old.hypervisor.find(uuid=UUID))
        until(lambda old=old: not old.hypervisor.domains(), "the end of the stale domain")  # type: ignore[misc]  # a default


def test_relinquished_guest_continues_on_old_owner_and_resyncs_without_split_brain(cluster: Cluster) -> None:
    """The secondary dies right after its claim. Its next process has no replica, and must not report that to the
    owner.
    """
    alpha, beta = cluster.alpha, cluster.beta
    secondary = beta.run_secondary(faults="secondary.after-claim=kill")
    alpha.boot()
    engine = cluster.protect(alpha, beta)
    alpha.write("one")
    alpha.detach(engine)
    with suppress(DaemonError):  # another thread stores the claim, so the process may die before it replies
        beta.claim(2)
    secondary.wait()
    beta.run_secondary()
    assert beta.replica()["state"] == "claimed"

    engine = alpha.start_engine()
    until(lambda: beta.status("secondary")["dropped"].get("HELLO"), "an ignored HELLO", PATIENCE)
    clock_of(engine).expire(lambda: alpha.status("primary").get("peer_lost"), "the timeout of the standby")
    beta.promote(cluster.compare_and_swap(beta, None, Cause.FAILOVER))
    beta.await_replica("failed")
    alpha.adopt(cluster.record, beta)
    alpha.detach(engine)
    assert alpha.is_blocked()

    beta.command("secondary", requests.CancelPromotion(guest=UUID))
    assert beta.replica()["state"] == "invalidated"
    assert beta.record.never_ran
    assert not permits.is_permitted(beta.records, beta.run_dir, beta.record)
    alpha.adopt(cluster.compare_and_swap(alpha, None, Cause.RELINQUISH))
    alpha.hypervisor.unblock_output(alpha.hypervisor.find(uuid=UUID))
    alpha.write("two")
    cluster.protect(alpha, beta)
    until(lambda: beta.has("two"), "the resync of the disk", PATIENCE)


def test_internal_errors_in_standby_claim_and_promotion_lose_nothing(cluster: Cluster) -> None:
    alpha, beta = cluster.alpha, cluster.beta
    beta.patch(
        "import os\n"
        "from checkpointd.secondary.guest import driver, quarantine\n"
        "os.environ.pop('CHECKPOINTD_STRICT', None)\n"
        "quarantine.LAST_DELAY_NS = 1\n"
        "handle = driver.GuestDriver._run_machine\n"
        "left = ['CommitDone', 'RecordStored', 'RecordLoaded', 'GuestStarted']\n"
        "def failing(self, event):\n"
        "    has_replica = not self.machine.session.is_trial\n"
        "    if has_replica and type(event).__name__ in left[:1] and 'SetUpToDate' not in repr(event):\n"
        "        raise KeyError(left.pop(0))\n"
        "    handle(self, event)\n"
        "driver.GuestDriver._run_machine = failing\n"
    )
    beta.run_secondary()
    guest = alpha.boot()
    engine = cluster.protect(alpha, beta)

    def recovered(event: str, state: str) -> None:
        until(lambda: event in str(beta.replica().get("internal_error")), f"the error at {event}", PATIENCE)
        beta.await_replica(state)

    recovered("CommitDone", "standby")
    engine.state("protected")
    alpha.write("one")
    engine.kill()
    guest.kill()
    beta.claim(2)
    recovered("RecordStored", "claimed")
    with pytest.raises(DaemonError, match="may be the only copy"):
        beta.promote(cluster.compare_and_swap(beta, None, Cause.FAILOVER))
    recovered("GuestStarted", "active")
    assert beta.read() == "one"


def test_failed_start_can_be_cancelled_and_overwritten(cluster: Cluster) -> None:
    """The old domain still has the guest's address, so the start fails after the volumes were handed over."""
    alpha, beta = cluster.alpha, cluster.beta
    beta.environment |= timeouts.environment("hypervisor.embedded.incoming.BIND_TIMEOUT", after=0)
    beta.run_secondary()
    alpha.boot()
    engine = cluster.protect(alpha, beta)
    alpha.write("one")
    alpha.detach(engine)
    beta.claim(2)
    beta.await_replica("claimed")
    beta.promote(cluster.compare_and_swap(beta, None, Cause.FAILOVER))

    def cancelled() -> bool:
        try:
            return beta.replica()["state"] == "failed" and not beta.command(
                "secondary", requests.CancelPromotion(guest=UUID)
            )
        except OwnershipError:  # the next attempt has begun
            return False

    until(cancelled, "the cancellation", PATIENCE)
    alpha.adopt(cluster.compare_and_swap(alpha, None, Cause.RELINQUISH))
    alpha.hypervisor.unblock_output(alpha.hypervisor.find(uuid=UUID))
    alpha.write("two")
    cluster.protect(alpha, beta)
    until(lambda: beta.has("two"), "the resync of the disk", PATIENCE)


def test_guest_reboots_without_agent_but_not_after_reboot_of_host(cluster: Cluster) -> None:
    alpha, beta = cluster.alpha, cluster.beta
    beta.run_secondary()
    guest = alpha.boot()
    unprotected = alpha.start_engine()
    assert unprotected.wait() == OwnershipError.exit_code
    assert "it has no standby in term 1" in unprotected.log.read_text()

    engine = cluster.protect(alpha, beta)
    alpha.write("one")
    since = engine.catch_up()
    alpha.send_command("reboot")
    engine.state("stopped", since=since)
    engine.state("protected", since=since)
    assert alpha.read() == "one"

    engine.kill()
    guest.kill()
    embedded.erase_volatile(alpha.run_dir)
    alpha.adopt(cluster.record, beta)  # the same record proves nothing
    refused = alpha.try_boot()
    assert refused.wait() == OwnershipError.exit_code
    assert "may have failed over while this host was down" in refused.log.read_text()

    alpha.adopt(cluster.compare_and_swap(alpha, None, Cause.BOOT))
    alpha.boot()
    assert alpha.read() == "one"


def test_former_owner_without_replica_after_claim_boots_from_synced_disks(cluster: Cluster) -> None:
    """Alpha's volume has changed since the guest left it there, which the start gate must not count as damage."""
    alpha, beta = cluster.alpha, cluster.beta
    secondary = alpha.run_secondary(faults="secondary.before-promote=kill")
    beta.run_secondary()
    guest = alpha.boot()
    engine = cluster.protect(alpha, beta)
    alpha.write("one")
    engine.kill()
    guest.kill()
    beta.lose_peer()
    beta.run("failover", NAME, "--force")
    beta.await_replica("active")
    cluster.record = beta.record.term_record
    assert cluster.record == TermRecord(4, beta.id, None, Cause.FORCED)

    engine = cluster.protect(beta, alpha)
    beta.write("two")
    engine.kill()
    beta.hypervisor.destroy(beta.hypervisor.find(uuid=UUID))
    alpha.claim(5)
    alpha.await_replica("claimed")
    with pytest.raises(DaemonError):
        alpha.promote(cluster.compare_and_swap(alpha, None, Cause.FAILOVER))
    secondary.wait()
    alpha.run_secondary()
    alpha.promote(cluster.record)
    alpha.await_replica("failed")
    alpha.command("secondary", requests.CancelPromotion(guest=UUID))
    alpha.adopt(cluster.compare_and_swap(alpha, None, Cause.BOOT))
    alpha.command("secondary", requests.DropReplica(UUID, ArbiterKind.CLUSTER, cluster.record.term))
    alpha.boot()
    assert alpha.read() == "two"


def test_standby_whose_agent_cannot_claim_is_not_ready_and_declines_a_handover(cluster: Cluster) -> None:
    alpha, beta = cluster.alpha, cluster.beta
    beta.run_secondary()
    alpha.boot()
    cluster.protect(alpha, beta)
    until(lambda: alpha.status("primary")["standby_ready"] and beta.replica()["owner_ready"], "readiness")
    beta.command("secondary", requests.AgentPoll(NO_QUORUM, POLL.valid_ns))
    until(lambda: not alpha.status("primary")["standby_ready"], "the next heartbeat")
    alpha.command("primary", requests.Switchover())
    until(lambda: NO_QUORUM.message in str(alpha.status("primary")["switchover_problem"]), "the refusal")
