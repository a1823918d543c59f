"""Measures what the device model of an HVM guest adds to a pause, with the real device model and without Xen.

The Xen backend stops the device model, saves its state and resumes it as in any pause, but on a fake Xen. The pages of
a null domain are copied while the device model saves.
"""

from __future__ import annotations

import random
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

from tests.bench.baselines import Evictor, scattered
from tests.bench.engine import BenchError
from tests.bench.null_domain import NullDomain
from tests.bench.results import Measurement, compare, interleave
from tests.bench.runner import Size
from tests.support.fakes.pause import SuspendRig, compile_fake_pause
from tests.support.measurement.host_info import HostInfo
from tests.support.rigs import device_model

TEXT = "the pause of an HVM guest, whose device model saves its state meanwhile, compared with a PVH guest"

# (pages of the guest, dirty pages, rounds)
SIZES: Final = {Size.SMALL: (1 << 12, (200,), 2), Size.FULL: (1 << 17, (200, 2_000, 10_000), 40)}
MODELS: Final = {"a screen": ("-device", "VGA"), "screen, disk, card and USB": device_model.DEVICES}
ROOM: Final = 1 << 20  # bytes for a state


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    if reason := device_model.missing():
        raise BenchError(reason)
    nr_pfns, counts, rounds = SIZES[size]
    choose = random.Random(1)
    evictor = Evictor(host.eviction)
    with tempfile.TemporaryDirectory() as directory, NullDomain(nr_pfns, arena_pages=max(counts)) as memory:
        memory.map_all()
        fake = compile_fake_pause(Path(directory))
        for name, devices in MODELS.items():
            with ExitStack() as stack:
                sockets = Path(stack.enter_context(tempfile.TemporaryDirectory()))
                stack.callback(device_model.DeviceModel(sockets, devices).kill)
                guest = SuspendRig(fake, sockets)
                stack.callback(guest.lib.fake_detach)
                state = guest.ffi.new("uint8_t[]", ROOM)
                for count in counts:
                    pfns = scattered(choose, nr_pfns, count)
                    ways = {"hvm": partial(_with_device_model, memory, guest, state), "pvh": partial(_alone, memory)}
                    taken = interleave(ways, rounds, between=partial(_prepare, memory, pfns, evictor))
                    what = f"{name}; {count:,} pages"
                    yield compare(what, "ms", taken["hvm"], "no device model", taken["pvh"], scale=1e-6)


def _prepare(memory: NullDomain, pfns: Sequence[int], evictor: Evictor) -> None:
    memory.dirty(pfns)
    evictor.evict()


def _alone(memory: NullDomain) -> float:
    started = time.monotonic_ns()
    memory.pause()
    return time.monotonic_ns() - started


def _with_device_model(memory: NullDomain, guest: SuspendRig, state: Any) -> float:
    started = time.monotonic_ns()
    stopped = guest.suspend()
    memory.pause()
    size = guest.table.devices(guest.domain, state, ROOM)
    if stopped or size <= 0 or guest.resume():
        raise BenchError("the device model has failed to stop, save or resume")
    return time.monotonic_ns() - started
