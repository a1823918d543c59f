"""This release against a simulated next one (tests/support/rigs/next_version), with real daemons and real sockets."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from checkpointd.util.errors import RefusedError
from checkpointd.wire import one_shot_client, versions
from checkpointd.wire.keys import KeyStore
from checkpointd.wire.messages import EngineLost, EngineLostAck, GuestCondition, StartReply, StartRequest
from checkpointd.wire.sockets import Endpoint, new_context
from checkpointd.wire.supervisor_client import SupervisorLink
from checkpointd.wire.versions import VersionRange
from tests.support.harness.clock import NEVER
from tests.support.harness.processes import until
from tests.support.rigs.embedded_hosts import NAME, UUID, Host, two_hosts

NEXT = Path(__file__).parents[2] / "support" / "rigs" / "next_version"
OLDEST, NEWEST = versions.SUPPORTED

pytestmark = pytest.mark.slow


def upgrade(host: Host, ahead: int = 1) -> None:
    """Make the processes that are started from now on those of a later release."""
    host.environment |= {"PYTHONPATH": str(NEXT), "NEXT_VERSION": str(ahead)}


def test_rolling_upgrade_keeps_the_guest_running_and_uses_the_highest_common_version(tmp_path: Path) -> None:
    with two_hosts(tmp_path) as (old, new):
        client = old.client()
        old.boot()
        upgrade(new)
        old_secondary, _ = old.start_secondary(), new.start_secondary()
        for turn, (source, target) in enumerate([(old, new), (new, old)], 1):
            source.start_primary(target).state("protected")
            assert source.status("primary")["protocol"] == NEWEST
            assert client.incr("n").value == str(turn)
            client.save("n")
            assert source.call("switchover", NAME).returncode == 0
        old_secondary.stop()
        upgrade(old)
        old.start_primary(new).state("protected")
        assert old.status("primary")["protocol"] == NEWEST + 1
        assert client.incr("n").value == "3"


@pytest.mark.campaign
def test_primary_two_versions_ahead_exits_and_names_the_host_to_upgrade(tmp_path: Path) -> None:
    with two_hosts(tmp_path) as (source, target):
        client = source.client()
        source.boot()
        target.start_secondary()
        upgrade(source, 2)
        primary = source.start_primary(target)
        assert primary.wait() == RefusedError.exit_code
        assert f"this host supports {NEWEST + 1} to {NEWEST + 2}" in primary.tail()
        assert "Upgrade checkpointd on the secondary" in primary.tail()
        assert client.incr("n").value == "1"


def test_one_shot_and_supervisor_connections_of_the_next_version_fall_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with two_hosts(tmp_path) as (source, target), new_context() as context:
        source.boot()
        target.start_secondary(engine_restart=NEVER)
        source.start_primary(target).state("protected")
        keys = KeyStore(tmp_path / "keys").own()
        endpoint = Endpoint("127.0.0.1", keys.public, target.ports["control"])
        session = int(target.status("secondary")["domains"][0]["session"], 16)

        monkeypatch.setattr(versions, "SUPPORTED", VersionRange(NEWEST, NEWEST + 1))
        with one_shot_client.connect(context, endpoint, keys, 60) as connection:
            assert connection.request(StartRequest(UUID, ()), StartReply, 60).objection is not None
        with closing(SupervisorLink(context, endpoint, keys, session=session, term=1)) as link:
            until(lambda: link.send(EngineLost(UUID, GuestCondition.RUNNING, "test")), "a connection")
            until(lambda: EngineLostAck(session) in link.receive(), "the reply to a message that was sent once")

        monkeypatch.setattr(versions, "SUPPORTED", VersionRange(OLDEST - 2, OLDEST - 1))
        with (
            one_shot_client.connect(context, endpoint, keys, 60) as connection,
            pytest.raises(versions.IncompatibleVersionError, match="Upgrade checkpointd on this host"),
        ):
            connection.request(StartRequest(UUID, ()), StartReply, 60)
