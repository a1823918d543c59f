"""After a failover, an engine with an older term is refused, and its guest is stopped."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from checkpointd.hypervisor.embedded import toolstack
from checkpointd.util.errors import RefusedError
from tests.support.chaos.kills import stale_engine_refused
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.daemon_clocks import expire
from tests.support.rigs.installation import Installation, check_exit, wait_failover

pytestmark = pytest.mark.slow

SEED = 7


@pytest.fixture
def installation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    """A running guest with clients. Each test starts the daemons."""
    on = Installation(tmp_path_factory.mktemp("t"), seed=SEED)
    try:
        on.start_guest()
        on.clients.start()
        yield on
    finally:
        assert on.close() == [], "processes were left behind"


def check_promoted_guest(on: Installation) -> list[str]:
    """Check that the promoted guest replies, has lost no visible state, and equals a replay of its inputs."""
    violations = [] if on.clients.all_served(TIMEOUT) else ["a client receives no replies"]
    places = [place for place, _ in on.hosts()]
    violations += [] if places == ["secondary"] else [f"guests run in {places}"]
    return violations + on.clients.finish() + on.prove_guest("secondary") + on.prove_replies()


def test_stale_engine_is_refused_across_secondary_restarts(installation: Installation) -> None:
    """The promoted guest survives the restart of the secondary, and the old term stays invalid."""
    on = installation
    on.start_secondary()
    on.start_primary().state("protected")
    assert on.guest is not None
    on.process_of("primary").kill()
    on.guest.kill()
    assert wait_failover(on) is not None
    assert on.clients.all_served(TIMEOUT)
    assert on.process_of("secondary").stop() == 0
    assert on.clients.all_served(TIMEOUT), "the guest does not need the secondary"
    on.start_secondary()
    assert on.secondary_status()["state"] == "active"
    assert on.secondary_status()["term"] == 2
    assert stale_engine_refused(on) == []
    assert stale_engine_refused(on) == [], "a second attempt must be refused too"
    on.process_of("secondary").kill()
    on.start_secondary()
    assert stale_engine_refused(on) == []
    assert check_promoted_guest(on) == []


@pytest.mark.expiring("hypervisor.embedded.incoming.BIND_TIMEOUT", after=0)
def test_unfenced_old_guest_is_paused_by_its_restarted_engine(installation: Installation) -> None:
    """With --unsafe-no-fencing the old guest keeps running. It holds the address, so the new one cannot start, and its
    output is blocked. The restarted engine pauses it. Once it is destroyed, the failover completes.
    """
    on = installation
    secondary = on.start_secondary("--unsafe-no-fencing")
    on.start_primary().state("protected")
    on.process_of("primary").kill()
    expire(secondary, "promoting")
    assert on.guest_view().buffering, "nothing may leave the old guest"
    assert on.clients.no_replies_for(0.3)
    secondary.state("failed")  # the old guest holds the address, so two guests never reply
    assert [place for place, _ in on.hosts()] == ["primary"]

    assert check_exit(on.start_primary(), RefusedError) == []
    view = on.guest_view()
    assert view.paused, "the returning engine stops its guest"
    assert view.buffering
    assert on.clients.no_replies_for(0.3)

    toolstack.destroy(view.info)
    until(lambda: on.secondary_status()["state"] == "active", "the failover, once the address is free")
    assert check_promoted_guest(on) == []
