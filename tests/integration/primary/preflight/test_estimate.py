"""`checkpointd check --estimate` with real embedded guests and a real secondary."""

from __future__ import annotations

import json
import signal
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.cli import main as cli
from checkpointd.daemon.config import PrimaryOptions
from checkpointd.daemon.paths import RUN_VARIABLE, STATE_VARIABLE
from checkpointd.daemon.units import SECOND
from checkpointd.ha.store import DaemonLock
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.primary.preflight import guest_sample, link_sample
from checkpointd.util.errors import DomainBusyError
from deploy.demos.rig import Rig
from tests.support.harness.processes import until
from tests.support.rigs.pair import Pair

Check = Callable[[Path, tuple[int, int]], Any]


@pytest.fixture
def check(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Check:
    """Runs the command with short samples, and returns its JSON."""
    monkeypatch.setattr(guest_sample, "SAMPLE_NS", 0)
    monkeypatch.setattr(link_sample, "BURST_NS", 0)

    def run(directory: Path, ports: tuple[int, int]) -> Any:
        monkeypatch.setenv(RUN_VARIABLE, str(directory / "run"))
        monkeypatch.setenv(STATE_VARIABLE, str(directory / "state"))
        cli.main(["check", "4", "--estimate", "--json", "--secondary", "127.0.0.1:{}:{}".format(*ports)])
        return json.loads(capsys.readouterr().out)

    return run


@pytest.fixture
def rig(short_tmp_path: Path) -> Iterator[Rig]:
    with closing(Rig(short_tmp_path)) as made:
        yield made


@pytest.mark.slow
def test_estimate_leaves_no_state_and_the_guest_can_be_protected(pair: Pair, check: Check) -> None:
    guest, secondary = pair.guest(disk=1 << 20), pair.secondary()
    result = check(pair.directory, secondary.ports)
    assert (result["exit_code"], result["cost"], set(result["sample"])) == (0, None, {"guest", "link"}), result
    view, status = toolstack.query(guest.info), secondary.service.status()
    assert not any((view.engine, view.buffering, status.domains, status.dropped))
    pair.engine(guest, secondary).wait("protected")


@pytest.mark.usefixtures("check")
def test_sample_of_more_pages_than_it_copies_counts_all_and_finds_deltas(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(guest_sample, "COPY_PAGES", 16)
    guest = pair.guest("dirty:100@100")
    with closing(EmbeddedHypervisor("primary", guest.run_dir).attach(4)) as domain:
        sample = guest_sample.sample_guest(domain, PrimaryOptions(), lambda: 0)
    assert 16 < sample.dirty_bytes_per_s * sample.run_ns / SECOND / PAGE_SIZE <= 120
    assert sample.compressed_bytes_per_s <= sample.delta_bytes_per_s < 0.9 * sample.dirty_bytes_per_s


def test_written_bytes_counts_the_disk_writes_of_an_unprotected_guest(pair: Pair) -> None:
    guest = pair.guest("disk:64@100", disk=1 << 20)
    hypervisor = EmbeddedHypervisor("primary", guest.run_dir)
    before = hypervisor.written_bytes(guest.info)
    until(lambda: hypervisor.written_bytes(guest.info) > before + (1 << 20), "disk writes")


def test_estimate_never_attaches_to_a_guest_that_has_or_awaits_an_engine(
    pair: Pair, check: Check, monkeypatch: pytest.MonkeyPatch
) -> None:
    guest, secondary, state_dir = pair.guest(), pair.secondary(), pair.directory / "state"
    hypervisor = EmbeddedHypervisor("primary", guest.run_dir)
    with closing(hypervisor.attach(4)):
        monkeypatch.delattr(EmbeddedHypervisor, "attach")
        results = [check(pair.directory, secondary.ports)]
    with DaemonLock(state_dir, guest.info.uuid):
        results.append(check(pair.directory, secondary.ports))
    hypervisor.records(state_dir).update(guest.info.uuid, lambda old: replace(old, term=1, replicated=True))
    results.append(check(pair.directory, secondary.ports))
    assert [(each["exit_code"], each["cost"], each["sample"]) for each in results] == [(1, None, None)] * 3
    assert all("engine-attached" in str(each) for each in results)


@pytest.mark.slow
def test_estimate_killed_at_any_step_leaves_a_running_guest_that_can_be_protected(rig: Rig, check: Check) -> None:
    rig.guest_is_up(rig.guest(4, "--memory", "16MiB", "--program", "kv:100@10"))
    rig.secondary().ready()
    info, ports = EmbeddedHypervisor("primary", rig.run_dir).find(domid=4), (rig.ports["control"], rig.ports["bulk"])
    command = ("check", "4", "--estimate", "--secondary", "127.0.0.1:{}:{}".format(*ports))

    def await_progress() -> None:
        step = toolstack.query(info).step
        until(lambda: (view := toolstack.query(info)).step > step and not view.engine, "the guest to run")

    for point in ("suspend", "resume", "map"):  # with the dirty log, while it is suspended, and during a copy
        assert rig.start("check", *command, faults=f"hv.{point}@2=kill").wait() == -signal.SIGKILL
        await_progress()

    stopped = rig.start("check", *command, faults="hv.suspend=stop")
    until(lambda: toolstack.query(info).engine, "the sample")
    refused = rig.primary()
    assert refused.wait() == DomainBusyError.exit_code
    assert "check --estimate" in refused.tail()
    stopped.kill()
    await_progress()

    rig.primary().ready().state("protected")
    until(lambda: check(rig.directory, ports)["cost"], "the confirmation of both hosts")
