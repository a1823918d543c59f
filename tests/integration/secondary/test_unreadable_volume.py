"""The owner of a pair boots its guest although a volume of the standby cannot be read."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock, patch

import pytest

from checkpointd.admin import ownership_overrides
from checkpointd.devices.block import io_stall
from checkpointd.devices.block.journal_superblock import journal_of
from checkpointd.devices.block.tracking.write_evidence import ContentReport, Reading, sample
from checkpointd.ha import containment
from checkpointd.ha.ownership import Copy, Lineage, Ownership
from checkpointd.ha.start_rules import RefusalCode
from checkpointd.secondary.guest import boot_request
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.util.errors import StateError
from checkpointd.wire import messages as m
from checkpointd.wire import one_shot_client
from checkpointd.wire.sockets import Endpoint
from tests.support.fakes.disk_writes import written, zeroed
from tests.support.harness.processes import until
from tests.support.rigs.secondary import INFO, LIMIT_S, SecondaryLab, hanging, lab_in

SIZE = 1 << 20
DATA = b"x" * 512
DISKS = ("xvda", "xvdb")
REQUEST = m.StartRequest(INFO.uuid, ("first",), adopted_term=1, content={}, machine="next boot")
FAULTS = ("absent", "fails", "hangs")


@pytest.fixture(params=["site-failure", "guest-stopped"])
def lab(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[SecondaryLab]:
    """A standby of two disks, without a replica of memory. The file `owner` stands for both volumes of the owner."""
    for disk in DISKS:
        (tmp_path / disk).write_bytes(bytes(SIZE))
    (tmp_path / "owner").write_bytes(DATA.ljust(SIZE, b"\0"))
    with lab_in(tmp_path) as lab:
        engine = lab.engine(info=replace(INFO, disks=dict.fromkeys(DISKS, SIZE)))
        engine.wait(m.HelloAck)
        epochs = (zeroed(0, 0, SIZE), zeroed(1, 0, SIZE)), (written(0, 0, DATA, 2), written(1, 0, DATA, 2))
        for epoch, (first, second) in enumerate(epochs, 1):
            engine.send(engine.frames(epoch, {1: epoch}, writes=first + second))
            engine.wait_committed(epoch)
        if request.param == "guest-stopped":
            engine.control.send(m.Invalidate("stopped"))
            engine.wait(m.Invalidated)
            engine.close()
            until(lambda: ask(lab) is None, "the end of the replica")
        else:
            engine.close()
            lab.restart_secondary()
        yield lab


def owner_content(lab: SecondaryLab, extents: Any) -> dict[str, ContentReport]:
    owner = lab.directory / "owner"
    return {
        disk: ContentReport(tuple(Reading(*each, written=False) for each in sample(owner, wanted)))
        for disk, wanted in extents.items()
    }


def connect(lab: SecondaryLab) -> Any:
    endpoint = Endpoint("127.0.0.1", lab.primary_keys.trusted()["beta"], *lab.secondary.ports)
    return one_shot_client.connect(lab.context, endpoint, lab.primary_keys.own(), LIMIT_S)


def ask(lab: SecondaryLab, request: m.StartRequest = REQUEST) -> str | None:
    """Query the secondary as the owner's start gate does, and return the code of the objection."""
    with connect(lab) as connection:
        reply = connection.request(request, m.StartReply, LIMIT_S)
        if reply.extents:
            request = replace(request, content=owner_content(lab, reply.extents))
            reply = connection.request(request, m.StartReply, LIMIT_S)
    return reply.objection.code if reply.objection else None


@contextmanager
def unreadable(lab: SecondaryLab, fault: str) -> Iterator[None]:
    """Apply one of FAULTS to the standby's volume of xvda."""
    volume, preadv = lab.directory / "xvda", os.preadv

    def failing(fd: int, *args: Any) -> int:
        if os.path.samestat(os.fstat(fd), volume.stat()):
            raise OSError(errno.EIO, "Input/output error")
        return preadv(fd, *args)

    if fault == "absent":
        # A rename of the file itself would change its stamp, unlike the loss of a device.
        with patch.object(os, "open", absent(os.open, volume)), patch.object(os, "stat", absent(os.stat, volume)):
            yield
    elif fault == "fails":
        with patch.object(os, "preadv", failing):
            yield
    else:
        with hanging(OverwriteCheck, "probe_for_boot"), patch.object(io_stall, "BOOT_WAIT", 0):
            yield  # even the first request is answered
        until(lambda: not lab.secondary.service._start_checks, "the end of the probes")


def absent(function: Any, volume: Path) -> Any:
    def call(path: Any, *args: Any, **more: Any) -> Any:
        if str(path) == str(volume):
            raise FileNotFoundError(errno.ENOENT, "No such file or directory")
        return function(path, *args, **more)

    return call


@pytest.mark.parametrize("fault", FAULTS)
def test_owner_boots_and_may_overwrite_the_volume_once_it_returns(lab: SecondaryLab, fault: str) -> None:
    with unreadable(lab, fault):
        assert ask(lab) is None
        assert ask(lab, replace(REQUEST, generations=("another",))) == RefusalCode.SPLIT_BRAIN
    records = lab.secondary.records
    volumes = OverwriteCheck(records, cast(Any, lab.secondary.hypervisor), INFO.uuid).probe_for_boot(None)
    content = owner_content(lab, containment.extents_of(volumes))
    assert containment.compare(records.load(INFO.uuid), volumes, Lineage(("first", "next")), content).reason is None


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(
    ("change", "code"),
    [
        (lambda record: replace(record, not_contained_in="first"), RefusalCode.VOLUME_CHANGED),
        (lambda record: replace(record, generations=("first", "takeover")), RefusalCode.STALE),
        (lambda record: replace(record, copy=Copy.UNKNOWN), RefusalCode.PEER_UNKNOWN),
    ],
    ids=("writes-missing", "taken-over", "restored"),
)
def test_record_still_objects(lab: SecondaryLab, fault: str, change: Any, code: str) -> None:
    lab.secondary.records.update(INFO.uuid, change)
    with unreadable(lab, fault):
        assert ask(lab) == code


@pytest.mark.parametrize("fault", ["absent", "fails"])
@pytest.mark.parametrize(
    ("damaged", "code"),
    [
        ("xvdb", RefusalCode.PEER_UNVERIFIED),
        ("journal", RefusalCode.PEER_UNVERIFIED),
        ("owner", RefusalCode.VOLUME_CHANGED),
    ],
)
def test_readable_volume_still_objects(lab: SecondaryLab, fault: str, damaged: str, code: str) -> None:
    lab.restart_secondary()  # which closes the files
    if damaged == "journal":
        journal_of(lab.secondary.records.host_dir, INFO.uuid).unlink()
    else:
        (lab.directory / damaged).write_bytes(b"y" * SIZE)
    with unreadable(lab, fault):
        assert ask(lab) == code


@pytest.mark.parametrize("fault", FAULTS)
def test_discarded_copy_is_no_objection(lab: SecondaryLab, fault: str) -> None:
    lab.restart_secondary()  # which closes the files
    records = lab.secondary.records
    records.update(INFO.uuid, lambda record: replace(record, not_contained_in="first"))
    ownership_overrides.discard(Mock(records=records, record=records.load(INFO.uuid)))
    assert ask(lab) is None
    with unreadable(lab, fault):
        assert ask(lab) is None


def test_requests_of_several_devices_share_a_probe(lab: SecondaryLab) -> None:
    """Otherwise they would delay each other on a slow disk, until its volumes count as hung."""
    service = lab.secondary.service
    with ThreadPoolExecutor() as pool, patch.object(service, "_probe_volumes", wraps=service._probe_volumes) as probe:
        with hanging(OverwriteCheck, "probe_for_boot"):
            codes = pool.map(ask, [lab] * 3, [replace(REQUEST, generations=("another",))] * 3)
            until(lambda: (check := service._start_checks.get(INFO.uuid)) and len(check.queries) == 3, "the requests")
        assert [*codes] == [RefusalCode.SPLIT_BRAIN] * 3
    assert probe.call_count == 1


def test_probe_that_ends_after_its_timeout_causes_no_second_reply(lab: SecondaryLab) -> None:
    """The reply would be taken for that of the sender's next request."""
    with patch.object(boot_request, "reply", wraps=boot_request.reply) as reply:
        with unreadable(lab, "hangs"):
            assert ask(lab) is None
        assert ask(lab, replace(REQUEST, generations=("another",))) == RefusalCode.SPLIT_BRAIN
    assert [call.args[2].generations for call in reply.call_args_list].count(REQUEST.generations) == 1


def test_failed_write_at_the_start_of_the_secondary_is_repeated(lab: SecondaryLab) -> None:
    """While the record lists a replica of memory, a cluster's standby cannot claim the guest from its disks."""
    lab.secondary.close()  # it may have just started, and would then clear the flag
    lab.secondary.records.update(INFO.uuid, lambda record: replace(record, has_replica=True))
    with patch.object(Ownership, "without_replica", side_effect=StateError("The file system is full.")) as write:
        lab.restart_secondary()
        until(lambda: write.call_count > 1, "a second attempt")
    until(lambda: not lab.secondary.records.load(INFO.uuid).has_replica, "the write")
