"""Each supported protocol version is read and written as it was recorded, and is negotiated correctly."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from checkpointd.devices.net.packet_feed import decode_records
from checkpointd.native import DigestKey
from checkpointd.wire import messages, versions
from checkpointd.wire.frames import Channel, FrameError, Kind, OutputAck, check_digest, unpack_message
from checkpointd.wire.versions import AddedField, VersionRange
from tests.support.examples.protocol_frames import CONTROL, RECORDINGS, SEED, SESSION, TERM, frames

OLDEST, NEWEST = versions.SUPPORTED
FIRST_NEGOTIABLE = 17
EVERY_VERSION = pytest.mark.parametrize("version", range(OLDEST, NEWEST + 1))


def recorded(version: int) -> dict[str, list[str]]:
    return dict(json.loads((RECORDINGS / f"{version}.json").read_text(encoding="ascii")))


def test_release_supports_the_previous_version() -> None:
    assert max(NEWEST - 1, FIRST_NEGOTIABLE) >= OLDEST


@EVERY_VERSION
def test_recorded_frames_of_every_kind_are_read(version: int) -> None:
    assert recorded(version).keys() == {kind.name for kind in Kind if versions.has_kind(kind.name, version)}
    for name, texts in recorded(version).items():
        header, payload = unpack_message([bytes.fromhex(text) for text in texts], Kind[name].channel)
        assert (header.kind.name, header.version, header.session, header.term) == (name, version, SESSION, TERM)
        if header.kind is Kind.OUTPUT_ACK:
            assert OutputAck.unpack(header, payload) == OutputAck(12, 9, 4)
        elif header.kind is Kind.FEED:
            assert [record.data for record in decode_records(bytes(payload))] == [b"frame"]
        elif header.kind.channel in (Channel.BULK_TO_PRIMARY, Channel.BULK_TO_SECONDARY):
            check_digest(header, payload, DigestKey(SEED))
        else:
            assert messages.decode_payload(header, payload) in CONTROL


@EVERY_VERSION
def test_frames_are_written_as_recorded(version: int) -> None:
    """If this fails, a message has changed without a new version. See CONTRIBUTING.md."""
    assert frames(version) == recorded(version)


def test_notice_layout_matches_specification(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "SUPPORTED", VersionRange(16, 17))
    assert versions.notice().hex() == "43484b31" + "0000" + "1000" + "1100"


@pytest.mark.parametrize(
    ("ours", "theirs", "common"),
    [((16, 17), (16, 16), 16), ((17, 18), (16, 17), 17), ((17, 18), (16, 16), None), ((16, 16), (17, 18), None)],
)
def test_negotiate_returns_highest_common_version_or_raises(
    monkeypatch: pytest.MonkeyPatch, ours: tuple[int, int], theirs: tuple[int, int], common: int | None
) -> None:
    monkeypatch.setattr(versions, "SUPPORTED", VersionRange(*theirs))
    notice = versions.notice()
    monkeypatch.setattr(versions, "SUPPORTED", VersionRange(*ours))
    if common is None:
        with pytest.raises(versions.IncompatibleVersionError):
            versions.negotiate([notice])
    else:
        assert versions.negotiate([notice]) == common


def test_added_nested_field_is_omitted_and_assumed_in_the_earlier_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "SUPPORTED", VersionRange(NEWEST, NEWEST + 1))
    monkeypatch.setattr(versions, "ADDED_FIELDS", [AddedField(NEWEST + 1, "HELLO", ("info", "name"), "assumed")])
    hello = CONTROL[0]
    assert isinstance(hello, messages.Hello)
    earlier, later = (messages.encode(hello, session=SESSION, term=TERM, version=NEWEST + n) for n in (0, 1))
    assert "name" not in json.loads(earlier[1])["info"]
    assumed = replace(hello, info=replace(hello.info, name="assumed"))
    assert messages.decode(earlier, Channel.CONTROL_TO_SECONDARY)[1] == assumed
    assert messages.decode(later, Channel.CONTROL_TO_SECONDARY)[1] == hello


def test_added_kind_is_neither_written_nor_read_in_the_earlier_version(monkeypatch: pytest.MonkeyPatch) -> None:
    parts = messages.encode(messages.Query(1, 0), session=SESSION, term=TERM)
    monkeypatch.setattr(versions, "SUPPORTED", VersionRange(NEWEST, NEWEST + 1))
    monkeypatch.setattr(versions, "ADDED_KINDS", {"QUERY": NEWEST + 1})
    with pytest.raises(FrameError, match="does not exist in version"):
        messages.encode(messages.Query(1, 0), session=SESSION, term=TERM, version=NEWEST)
    with pytest.raises(FrameError, match="does not exist in version"):
        messages.decode(parts, Channel.CONTROL_TO_SECONDARY)
