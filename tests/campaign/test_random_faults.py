"""Seeded random faults on a guest that dirties memory and balloons. The replica must be correct afterwards.

Timing depends on the scheduler, so a failure may not reproduce. The failure message lists the injected faults.
"""

from __future__ import annotations

import errno
import itertools
import random
import shutil
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from checkpointd.hypervisor.embedded import toolstack
from checkpointd.secondary.machine.events import ProtocolFault
from checkpointd.util import failpoints
from checkpointd.wire import messages
from checkpointd.wire.frames import Kind
from tests.campaign.runs import Run
from tests.support.rigs.pair import MS, Engine, Guest, Secondary, Table, pair_in
from tests.support.rigs.proxy import Proxy

pytestmark = pytest.mark.campaign

SECONDS = 8.0  # of fault injection per seed; one fault lasts up to half a second
MIB = 1 << 20
CALLS = ["suspend", "harvest", "p2m_changes", "types", "map", "unmap", "context"]


class FaultInjector:
    """Injects transient faults."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._engine_random = random.Random(seed + 1)  # for the engine's thread
        self._flaky = 0.0  # probability that a hypervisor call fails
        self.injected: list[str] = []

    def tap(self, table: Table) -> None:
        def call(original: Any, *arguments: Any) -> int:
            failed = self._flaky and self._engine_random.random() < self._flaky
            return -errno.EIO if failed else int(original(*arguments))

        for name in CALLS:
            table.replace(name, call)

    def inject(self, guest: Guest, secondary: Secondary, engine: Engine, proxies: tuple[Proxy, Proxy]) -> None:
        kinds = (
            "cut link",
            "failed hypercalls",
            "blocked frame",
            "failed send",
            "lost acks",
            "lost messages",
            "balloon",
            "protocol fault",
            "full copy",
        )
        what = self._random.choice(kinds)
        self.injected.append(what)
        driver, acks = secondary.driver(guest), secondary.acks(guest)
        match what:
            case "cut link":
                proxy = self._random.choice(proxies)
                proxy.cut()
                self._wait()
                proxy.heal()
            case "failed hypercalls":
                self._flaky = self._random.choice([0.005, 0.02, 0.1])
                self._wait()
                self._flaky = 0.0
            case "blocked frame":
                kind = self._random.choice(list(Kind))
                engine.gate.hold(lambda header: header.kind is kind)
                self._wait()
                engine.gate.let_go()
            case "failed send":
                point = self._random.choice(["send.frame", "send.end"])
                failpoints.arm(f"{point}@{self._random.randrange(1, 5)}=fail")
            case "lost acks" | "lost messages":
                acks.lose, acks.mute = what == "lost acks", what == "lost messages"
                self._wait()
            case "balloon":
                pages = self._random.sample(range(1, guest.info.nr_pfns), 60)
                toolstack.balloon_out(guest.info, pages)
                toolstack.balloon_in(guest.info, pages[: self._random.randrange(60)])
            case "protocol fault":
                secondary.service._server.post(
                    lambda: driver.handle(ProtocolFault(driver.machine.session.number or 0, "injected"))
                )
            case "full copy":
                secondary.service._server.post(lambda: driver._send(messages.ResyncRequest("injected")))
        acks.stop()

    def _wait(self) -> None:
        time.sleep(self._random.random() * 0.4)


def test_replica_after_random_faults_equals_the_guest(tmp_path_factory: pytest.TempPathFactory) -> None:
    with Run("random-faults") as run:
        for seed in run.rounds(itertools.count(run.options.seed)):
            injector, directory = FaultInjector(seed), tmp_path_factory.mktemp("r")
            with run.round(seed):
                inject_and_compare(directory, injector)
            run.counts["Faults"].update(injector.injected)
            shutil.rmtree(directory)


def inject_and_compare(directory: Path, injector: FaultInjector) -> None:
    with pair_in(directory) as pair:
        guest = pair.guest("dirty:700@20", 8 * MIB)
        secondary = pair.secondary()
        control, bulk = secondary.ports
        with closing(Proxy(control)) as one, closing(Proxy(bulk)) as other:
            # An arena smaller than the largest dirty set, and a mapping budget of half the guest.
            engine = pair.engine(
                guest,
                secondary,
                via=(one.port, other.port),
                tap=injector.tap,
                buffer_memory=8 * MIB,
                mapping_budget=4 * MIB,
                peer_timeout=300 * MS,
                ack_timeout=500 * MS,
                audit_pages=1024,
            )
            engine.wait("protected")
            until = time.monotonic() + SECONDS
            while time.monotonic() < until:
                injector.inject(guest, secondary, engine, (one, other))
                assert not engine.thread.over, (engine.thread.error, injector.injected)
            failpoints.arm("")
            engine.wait("protected")
            engine.acked_beyond(3)
            engine.wait("protected")
            engine.committed()
            assert secondary.replica(guest).equal, injector.injected
            assert "active" not in secondary.states
            engine.stop()
