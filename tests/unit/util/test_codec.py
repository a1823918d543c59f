"""The annotation-driven JSON codec."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from checkpointd.util import codec
from checkpointd.util.codec import PRINTABLE, CodecError, EncodedAs, FreeText, Length, Range, Require


class Color(StrEnum):
    RED = "red"


class Level(IntEnum):
    HIGH = 1


class Point(NamedTuple):
    x: Annotated[int, Range(0, 9)]
    y: int = 0


@dataclass(frozen=True)
class Tree:
    point: Point
    children: tuple[Tree, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Even:
    value: int

    def __post_init__(self) -> None:
        if self.value % 2:
            raise ValueError("odd")


HEX = Annotated[int, EncodedAs(str, hex, lambda text: int(text, 16))]
POINT = {"x": 1, "y": 2}
VALID: list[tuple[Any, object, object]] = [
    (bool, True, True),
    (float, 1.5, 1.5),
    (bytes, b"\xff", "/w=="),
    (Path, Path("/a"), "/a"),
    (Color, Color.RED, "red"),
    (Level, Level.HIGH, 1),
    (Literal["a", "b"] | None, "b", "b"),
    (Point, Point(1, 2), POINT),
    (Point | None, None, None),
    (Point | None, Point(1, 2), POINT),
    (Point | Even | None, Even(2), {"type": "Even", "value": 2}),
    (str | int | bool, True, True),
    (float | int, 1, 1),
    (tuple[int, str], (1, "a"), [1, "a"]),
    (Sequence[bytes] | None, (b"",), [""]),
    (list[int], [1], [1]),
    (frozenset[int], frozenset({9, 1}), [1, 9]),
    (Mapping[int, Color], {-1: Color.RED}, {"-1": "red"}),
    (dict[Color, Any], {Color.RED: [1]}, {"red": [1]}),
    (HEX, 255, "0xff"),
    (Annotated[bytes, Length(1, 1)], b"\xff", "/w=="),
]


@pytest.mark.parametrize(("annotation", "value", "data"), VALID)
def test_supported_type_round_trips(annotation: Any, value: object, data: object) -> None:
    assert codec.encode(value, annotation) == data
    decoded = codec.loads(annotation, codec.dumps(value, annotation))
    assert (decoded, type(decoded)) == (value, type(value))


def test_encode_without_annotation_uses_runtime_types() -> None:
    assert codec.encode({"a": (Point(1, 2), Color.RED, None)}) == {"a": [POINT, "red", None]}


def test_recursive_class_round_trips() -> None:
    tree = Tree(Point(1), (Tree(Point(2)),), {"a": "b"})
    assert codec.loads(Tree, codec.dumps(tree)) == tree


@pytest.mark.parametrize(
    ("annotation", "data", "message"),
    [
        (int, True, "the document is not an integer"),
        (int, 1.0, "is not an integer"),
        (bool, 1, "is not a boolean"),
        (float, 10**400, "is not a finite number"),
        (bytes, "é", "is not base64"),
        (Color, "blue", "is none of red"),
        (Level, True, "is not an integer"),
        (Point, {"x": 10, "y": 0}, "x is not in 0..9"),
        (Point, {"x": 1}, "y is missing"),
        (Point, {**POINT, "a\nb": 1}, "a b is unknown"),
        (Even, {"value": 1}, "is invalid: odd"),
        (Point | Even, POINT, "type is not a string"),
        (tuple[int, int], [1], "has length 1, not 2..2"),
        (Mapping[str, list[Point]], {"a": [POINT, {"x": "", "y": 0}]}, "a.1.x is not an integer"),
        (Mapping[int, int], {"01": 1}, "has a key that is not an integer"),
        (Annotated[tuple[int, ...], Length(0, 1)], ["a", "b"], "has length 2"),
        (Annotated[str, PRINTABLE], "\x1b", "non-printable"),
        (Annotated[str, FreeText(2)], "abc", "has length 3"),
        (Annotated[str, FreeText(2)], "\ud800", "non-printable"),
        (Annotated[int, Require(bool, "is zero")], 0, "is zero"),
        (HEX, "z", "is invalid"),
    ],
)
def test_decode_invalid_data_names_field_and_problem(annotation: Any, data: object, message: str) -> None:
    with pytest.raises(CodecError) as caught:
        codec.decode(annotation, data)
    assert message in str(caught.value)


def test_lenient_decode_ignores_unknown_fields_and_applies_defaults() -> None:
    assert codec.decode(Tree, {"point": {"x": 1, "z": 3}}, lenient=True) == Tree(Point(1))
    with pytest.raises(CodecError, match=r"point\.x is missing"):
        codec.decode(Tree, {"point": {}}, lenient=True)


def test_encode_free_text_yields_one_bounded_line() -> None:
    assert codec.encode("a\nb\tcdef", Annotated[str, FreeText(5)] | None) == "a b c"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (b'{"a":1,"a":2}', "duplicate field"),
        (b"[NaN]", "unsupported number"),
        (b"\xff", "not JSON"),
        (b"1" * 5000, "not JSON"),
        (b"[" * 100_000, "nested too deeply"),
        (b"[{},{},{}]", "more than 2 objects"),
    ],
    ids=lambda value: repr(value)[:20],
)
def test_parse_hostile_text_raises_codec_error(text: bytes, message: str) -> None:
    with pytest.raises(CodecError, match=message):
        codec.parse(text, max_objects=2)


@pytest.mark.parametrize("annotation", [complex, list, str | bytes])
def test_unsupported_type_raises_type_error(annotation: Any) -> None:
    with pytest.raises(TypeError):
        codec.decode(annotation, None)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=4),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(["x", "y", "type", "1"]), inner),
    max_leaves=5,
)


@given(JSON)
def test_decode_arbitrary_json_raises_only_codec_error(data: object) -> None:
    for annotation, _, _ in VALID:
        with contextlib.suppress(CodecError):
            codec.decode(annotation, data)
