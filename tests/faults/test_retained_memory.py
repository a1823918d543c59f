"""After an interruption, a full sync sends only the changed pages, and no retained page reaches a guest unverified."""

from __future__ import annotations

import ctypes
import signal
import tempfile
from pathlib import Path
from random import Random

import pytest

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.embedded import replica_file, toolstack
from checkpointd.hypervisor.embedded.domain_dir import namespace_directory
from checkpointd.hypervisor.embedded.replica_file import OrphanedFile
from checkpointd.util.errors import RefusedError
from checkpointd.util.fs import is_tmpfs
from tests.support.harness.prerequisites import skip_if
from tests.support.harness.processes import until
from tests.support.oracles.resources import value_of
from tests.support.rigs.daemon_clocks import expire
from tests.support.rigs.embedded_hosts import UUID, protected, two_hosts
from tests.support.rigs.pair import Guest, Pair, Secondary

MEMORY = 8 << 20  # bytes
WRITTEN = 800  # pages
IN_MEMORY = Path("/dev/shm")


def retained_after_a_stop(pair: Pair) -> tuple[Guest, Secondary, float]:
    """Return a guest whose memory no longer changes, the secondary that retains it, and the bytes of its first sync."""
    guest, secondary = pair.guest(f"dirty:{WRITTEN}@20", MEMORY), pair.secondary()
    until(lambda: guest.step > WRITTEN, "all its pages written")
    toolstack.pause(guest.info)
    engine = pair.engine(guest, secondary)
    engine.wait("protected")
    sent = value_of(engine.metrics, "uncompressed_bytes_total")
    engine.stop()
    until(secondary.service.retentions.sizes, "the retention")
    return guest, secondary, sent


def resync(pair: Pair, guest: Guest, secondary: Secondary) -> float:
    """Protect the guest, verify its replica, and return the bytes that were sent."""
    engine = pair.engine(guest, secondary)
    engine.wait("protected")
    sent = value_of(engine.metrics, "uncompressed_bytes_total")
    engine.committed()
    assert secondary.replica(guest).equal
    assert not secondary.service.retentions.sizes()
    return sent


def test_new_engine_sends_only_the_pages_that_differ_from_the_retained_ones(pair: Pair) -> None:
    guest, secondary, first = retained_after_a_stop(pair)
    assert resync(pair, guest, secondary) < first / 10


def test_retained_pages_that_are_damaged_are_sent_again(pair: Pair) -> None:
    guest, secondary, _ = retained_after_a_stop(pair)
    replica = secondary.service.retentions.get(guest.info.uuid)._pages._replica  # type: ignore[union-attr]  # a tap
    assert replica is not None
    for pfn in Random(1).sample(list(replica.populated), 300):
        ctypes.c_uint8.from_address(replica.address + pfn * PAGE_SIZE + pfn % PAGE_SIZE).value ^= 1
    resync(pair, guest, secondary)


@pytest.mark.parametrize("size", [PAGE_SIZE + 1, MEMORY, 3 * MEMORY])
def test_retained_pages_of_another_guest_or_boot_are_all_replaced(pair: Pair, tmp_path: Path, size: int) -> None:
    guest, secondary = pair.guest(f"dirty:{WRITTEN}@20", MEMORY), pair.secondary()
    (path := tmp_path / "foreign").write_bytes(Random(size).randbytes(size))
    secondary.service.retentions.add(guest.info.uuid, lambda _: OrphanedFile(path))
    until(secondary.service.retentions.sizes, "the retention")
    resync(pair, guest, secondary)
    assert not path.exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parent", "number"), [(Path("/tmp"), signal.SIGTERM), (IN_MEMORY, signal.SIGTERM), (IN_MEMORY, signal.SIGKILL)]
)
def test_next_secondary_continues_with_the_pages_and_fails_over_to_them(parent: Path, number: int) -> None:
    skip_if("" if parent != IN_MEMORY or is_tmpfs(parent) else f"{parent} is no tmpfs")
    with tempfile.TemporaryDirectory(dir=parent) as directory, two_hosts(Path(directory)) as (alpha, beta):
        _, primary, secondary = protected(alpha, beta, disk="0B")
        alpha.client().set("key", "in memory")
        since = primary.catch_up()
        secondary.signal(number)
        secondary.wait()
        left = replica_file.path_of(namespace_directory(beta.namespace, beta.run_dir), UUID)
        assert left.exists()
        secondary = beta.start_secondary()
        primary.state("protected", since=since)
        secondary.state("standby")
        until(lambda: "starts with 2 MiB of retained memory" in secondary.text(), "the message")
        alpha.power_off()
        expire(secondary, "active")
        assert beta.read() == "in memory"
        until(lambda: not left.exists(), "the removal of the promoted guest's file")


@pytest.mark.slow
def test_former_owner_of_a_pair_that_was_only_isolated_retains_its_pages(short_tmp_path: Path) -> None:
    with two_hosts(short_tmp_path) as (alpha, beta):
        beta.patch(
            "from checkpointd.hypervisor.embedded import hypervisor\nhypervisor.EmbeddedHypervisor.process_fence = None"
        )
        options = "--namespace", beta.namespace, "--engine-restart-timeout=0s", "--fence-command=true"
        secondary, own = beta.secondary(*options).ready(), alpha.start_secondary()
        alpha.boot()
        primary = alpha.protect(beta)
        stale = alpha.domain
        assert stale
        primary.signal(signal.SIGSTOP)
        toolstack.isolate(stale)
        expire(secondary, "active")
        primary.signal(signal.SIGCONT)
        assert primary.wait() == RefusedError.exit_code
        toolstack.destroy(stale)
        beta.protect(alpha)
        assert "of retained memory" in own.text()
