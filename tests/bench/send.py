"""Measures the sender alone: it sends incompressible parts to a process that discards them."""

from __future__ import annotations

import random
import struct
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from checkpointd.daemon.metrics import PrimaryMetrics
from checkpointd.native import DigestKey
from checkpointd.primary.machine.events import SendPart, Sent
from checkpointd.primary.memory.capture import Frame
from checkpointd.primary.send import Sender, SendSession
from checkpointd.primary.send.compressor import Compressor
from checkpointd.util.clock import MONOTONIC
from checkpointd.util.event_queue import EventQueue
from checkpointd.wire.bulk_client import BulkLink
from checkpointd.wire.frames import Kind
from checkpointd.wire.keys import KeyStore
from checkpointd.wire.sockets import Endpoint, new_context
from tests.bench import sink
from tests.bench.results import Goal, Measurement, compare, interleave
from tests.bench.runner import Size
from tests.support.measurement.host_info import HostInfo

TEXT = "the sender, compared with bare sockets that send frames of 1 MiB"

# (frames of a part, parts, rounds)
SIZES = {Size.SMALL: (4, 2, 1), Size.FULL: (32, 32, 8)}
PAGES = 256  # of a frame
PAGE = 4096
FIRST = 4  # parts that do not count
PART_END = 16  # bytes that end each part
LIMITS = {"curve": ("CURVE alone", Goal(0.9, least=True)), "zmq": ("plain pyzmq", None), "tcp": ("plain TCP", None)}


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    frames, parts, rounds = SIZES[size]
    records = [[_record(i, kind) for i in range(frames)] for kind in (0, 1)]
    nbytes = parts * sum(map(len, records[0]))
    costs: dict[str, list[float]] = {kind: [] for kind in ("ours", "off", *LIMITS)}

    def rate(kind: str) -> float:
        if kind in LIMITS:
            flow = sink.flow(kind, nbytes)
        else:
            flow = _flow(records, parts, Compressor("auto" if kind == "ours" else "off", MONOTONIC))
        costs[kind].append(flow.cost)
        return flow.rate

    found = interleave({kind: partial(rate, kind) for kind in costs}, rounds)
    for kind, (name, goal) in LIMITS.items():
        yield compare("parts of noise", "GB/s", found["ours"], name, found[kind], goal, scale=1e-9)
    yield compare(
        "parts of noise", "GB/s", found["ours"], "--compression off", found["off"], Goal(1.0, least=True), scale=1e-9
    )
    what = "parts of noise, processor time of both ends"
    yield compare(what, "ns/byte", costs["ours"], "CURVE alone", costs["curve"])


def _record(number: int, kind: int) -> bytes:
    words = struct.pack(f"<{PAGES}Q", *range(number * PAGES, (number + 1) * PAGES))
    data = random.Random(2 * number + kind).randbytes(PAGES * PAGE)
    return struct.pack("<IIII", 1, 8 + len(words) + len(data), PAGES, 0) + words + data


def _flow(records: list[list[bytes]], parts: int, compressor: Compressor) -> sink.Flow:
    """Send all parts, and return the rate and the CPU cost. The first FIRST parts are not timed: they open the
    connection and warm up the compression policy.
    """
    size = sum(map(len, records[0]))
    nbytes = (FIRST + parts) * (size + PART_END)
    events = EventQueue[Any]()
    session = SendSession(1, 0, DigestKey(bytes(32)))
    frames = [[Frame(Kind.PAGES, memoryview(one), session.key.digest(one)) for one in kind] for kind in records]
    with tempfile.TemporaryDirectory() as directory, new_context() as context:
        keys = KeyStore(Path(directory))
        with sink.process("ours", nbytes, str(keys.directory)) as (port, key, printed):
            link = BulkLink(context, Endpoint("127.0.0.1", key.encode(), bulk_port=port), keys.own())
            sender = Sender(link, events, compressor, lambda: 0, PrimaryMetrics("bench", "", []), MONOTONIC)
            for part in range(FIRST + parts):
                if part == FIRST:
                    started, spent = time.monotonic(), time.process_time_ns()
                sender.send(session, SendPart(0, part + 1, 0, final=True), frames[part % 2])
                while not events.wait(MONOTONIC.seconds_until(sender.deadline)):
                    sender.step()
                done = events.pop()
                assert done == Sent(part + 1, 0), done
            taken, spent = time.monotonic() - started, time.process_time_ns() - spent
            sender.discard()
            events.close()
            cost = spent / (parts * size) + int(printed.readline()) / nbytes
    return sink.Flow(parts * size / taken, cost)
