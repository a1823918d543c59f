"""A strict JSON codec that is driven by type annotations, for wire messages, state files and status.

    @serializable
    @dataclass(frozen=True)
    class Disk:
        name: Annotated[str, Length(1, 64), PRINTABLE]
        size: Annotated[int, Range(1, 1 << 60)]

    loads(Disk, dumps(disk)) == disk

    Python                               JSON
    None, bool, int, float, str          the same; a bool is not an int, and a float must be finite
    bytes, Path                          base64 string, string
    Enum, Literal                        the value
    dataclass, NamedTuple                object with one member per field
    tuple, Sequence, list, frozenset     array; a Sequence is decoded as a tuple
    Mapping, dict                        object; the keys are str, int or a string enum
    union                                the alternative. Several dataclasses are distinguished by the member "type",
                                         which holds the class name; other alternatives must differ in their JSON type
    Any                                  encoded by its runtime type, and not decoded

Decoding checks every type and bound, and raises only CodecError, whatever the input. Encoding checks nothing.
Converters are built once per type.
"""

from __future__ import annotations

import base64
import dataclasses
import json
import math
import re
import typing
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import cache
from pathlib import Path, PurePath
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, NamedTuple, NoReturn, TypeAlias, TypeVar, Union, overload

T = TypeVar("T")

_TAG: Final = "type"
_INTEGER_KEY: Final = re.compile(r"0|-?[1-9][0-9]{0,19}")
_JSON_TYPES: Final[dict[type, str]] = {
    NoneType: "null",
    bool: "a boolean",
    int: "an integer",
    float: "a number",
    str: "a string",
    list: "an array",
    dict: "an object",
}


class CodecError(ValueError):
    """The data does not match its type. `path` names the field, such as "info.host.pid"; "" is the whole document."""

    def __init__(self, problem: str, path: str = "") -> None:
        super().__init__(problem, path)
        self.problem = problem
        self.path = path

    def __str__(self) -> str:
        return f"{self.path or 'the document'} {self.problem}"

    def within(self, name: object) -> CodecError:
        """Return this error with the field `name` prepended to its path. `name` may come from a hostile peer."""
        outer = one_line(str(name), 64)
        return CodecError(self.problem, f"{outer}.{self.path}" if self.path else outer)


def serializable(cls: type[T]) -> type[T]:
    """Mark a class that the codec encodes; this has no effect at run time. The codec evaluates the class's annotations,
    and the mark stops ruff from moving their imports under TYPE_CHECKING.
    """
    return cls


def one_line(text: str, limit: int) -> str:
    """Return `text` as one line of at most `limit` printable characters."""
    return "".join(c if c.isprintable() else " " for c in text[:limit]).strip()


# -------------------------------------------------------------------- metadata for typing.Annotated


@dataclass(frozen=True, slots=True)
class Range:
    """The inclusive bounds of a number."""

    low: int
    high: int

    def check(self, value: float) -> None:
        if not self.low <= value <= self.high:
            raise CodecError(f"is not in {self.low}..{self.high}")


@dataclass(frozen=True, slots=True)
class Length:
    """The inclusive bounds of the length of a string, bytes or a collection."""

    low: int
    high: int

    def check(self, value: typing.Sized) -> None:
        if not self.low <= len(value) <= self.high:
            raise CodecError(f"has length {len(value)}, not {self.low}..{self.high}")


@dataclass(frozen=True, slots=True)
class Require:
    """A condition on the decoded value. `problem` follows the field's name in the error, such as "is not sorted"."""

    condition: Callable[[Any], object]
    problem: str
    member: str = ""  # the field of the value that the error names

    def check(self, value: object) -> None:
        if not self.condition(value):
            raise CodecError(self.problem, self.member)


Count: TypeAlias = Annotated[int, Range(0, (1 << 63) - 1)]
Positive: TypeAlias = Annotated[int, Range(1, (1 << 63) - 1)]

# Control characters could forge log lines, and lone surrogates cannot be written to any file.
PRINTABLE: Final = Require(str.isprintable, "contains a non-printable character")


@dataclass(frozen=True, slots=True)
class FreeText:
    """Marks a string field as untrusted text.

    Encoding cuts it to one printable line of at most `limit` characters, and decoding rejects anything else.
    """

    limit: int

    def check(self, value: str) -> None:
        Length(0, self.limit).check(value)
        PRINTABLE.check(value)


@dataclass(frozen=True, slots=True)
class EncodedAs:
    """Marks a field that is encoded as another type, `annotation`.

    `pack` converts the value to that type. `unpack` converts it back, and raises ValueError if its argument is invalid.
    """

    annotation: Any
    pack: Callable[[Any], Any]
    unpack: Callable[[Any], Any]


# -------------------------------------------------------------------- encoding and decoding


def encode(value: object, annotation: Any = Any) -> Any:
    """Convert `value` to the dicts, lists and scalars of its JSON form. `annotation`, the declared type of `value`, is
    needed only if that is a union or an Annotated type.
    """
    return _converter(annotation, False).encode(value)


@overload
def decode(cls: type[T], data: object, *, lenient: bool = False) -> T: ...
@overload
def decode(cls: Any, data: object, *, lenient: bool = False) -> Any: ...
def decode(cls: Any, data: object, *, lenient: bool = False) -> Any:
    """Return the instance of `cls` that the JSON values in `data` represent. Raises CodecError.

    By default an object must have exactly the fields of its class. `lenient` is for data from another version: unknown
    fields are ignored, and a missing field takes its default if it has one.
    """
    return _converter(cls, lenient).decode(data)


def dumps(value: object, annotation: Any = Any) -> bytes:
    """Return `value` as one line of ASCII JSON, without a newline."""
    return json.dumps(encode(value, annotation), separators=(",", ":"), allow_nan=False).encode("ascii")


@overload
def loads(cls: type[T], text: bytes | str, *, lenient: bool = False) -> T: ...
@overload
def loads(cls: Any, text: bytes | str, *, lenient: bool = False) -> Any: ...
def loads(cls: Any, text: bytes | str, *, lenient: bool = False) -> Any:
    """Parse a JSON document, and return the instance of `cls` that it represents. See decode(). Raises CodecError."""
    return decode(cls, parse(text), lenient=lenient)


def load_if_valid(cls: type[T], path: Path, *, lenient: bool = False) -> T | None:
    """Return the instance of `cls` that a JSON file contains; None: the file is missing, unreadable or damaged."""
    try:
        return loads(cls, path.read_bytes(), lenient=lenient)
    except (OSError, CodecError):
        return None


def parse(text: bytes | str, *, max_objects: float = math.inf, floats: bool = True) -> Any:
    """Parse UTF-8 JSON that has no duplicate member, no NaN and at most `max_objects` objects. Without `floats`, all
    numbers must be integers. Raises CodecError.
    """
    objects = 0

    def to_dict(pairs: list[tuple[str, object]]) -> dict[str, object]:
        nonlocal objects
        objects += 1
        if objects > max_objects:
            raise CodecError(f"has more than {max_objects} objects")
        members = dict(pairs)
        if len(members) != len(pairs):
            raise CodecError("has a duplicate field")
        return members

    def reject(number: str) -> NoReturn:
        raise CodecError(f"has the unsupported number {number[:32]}")

    try:
        source = text if isinstance(text, str) else text.decode("utf-8")
        return json.loads(
            source, parse_float=float if floats else reject, parse_constant=reject, object_pairs_hook=to_dict
        )
    except CodecError:
        raise
    except RecursionError:
        raise CodecError("is nested too deeply") from None
    except ValueError as error:  # not UTF-8, not JSON, or an integer with thousands of digits
        raise CodecError(f"is not JSON: {error}") from None


# -------------------------------------------------------------------- converters


class _Converter(NamedTuple):
    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]
    json_types: tuple[type, ...]  # what `decode` accepts


@cache
def _converter(annotation: Any, lenient: bool) -> _Converter:
    """Build the converter of a type. Raises TypeError if the type is not supported."""
    origin, arguments = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
    if origin is Annotated:
        return _annotated(arguments[0], arguments[1:], lenient)
    if origin in (Any, object):
        return _Converter(_encode_any, _identity, tuple(_JSON_TYPES))
    if origin in (Union, UnionType):
        return _union(arguments, lenient)
    if origin is Literal:
        return _choice(arguments)
    if origin in (NoneType, bool, int, str):
        return _typed(_identity, _identity, origin)
    if origin is float:
        return _typed(_identity, _decode_float, float, int)
    if origin is bytes:
        return _typed(lambda value: base64.b64encode(value).decode("ascii"), _decode_base64, str)
    if _is_record(origin):
        return _record(origin, lenient)
    if isinstance(origin, type) and issubclass(origin, Enum):
        return _choice(tuple(origin))
    if isinstance(origin, type) and issubclass(origin, PurePath):
        return _typed(str, Path, str)
    if origin in (dict, Mapping) and arguments:
        return _mapping(_converter(arguments[0], lenient), _converter(arguments[1], lenient))
    if origin is tuple and arguments and arguments[-1] is not ...:
        return _fixed_tuple([_converter(each, lenient) for each in arguments])
    if origin in (tuple, Sequence, list, frozenset) and arguments:
        return _array(_converter(arguments[0], lenient), tuple if origin is Sequence else origin)
    raise TypeError(f"The codec does not support the type {annotation!r}.")


def _identity(value: T) -> T:
    return value


def _is_record(cls: object) -> bool:
    return isinstance(cls, type) and (dataclasses.is_dataclass(cls) or hasattr(cls, "_fields"))


def _encode_any(value: Any) -> Any:
    if type(value) in (str, int, bool):  # most values; the test for a Mapping is slow
        return value
    if isinstance(value, Mapping):
        return {str(_encode_any(key)): _encode_any(item) for key, item in value.items()}
    if type(value) in (tuple, list, frozenset):
        return [_encode_any(item) for item in (sorted(value) if type(value) is frozenset else value)]
    cls: Any = type(value)
    return _converter(cls, False).encode(value)


def _typed(encoder: Callable[[Any], Any], decoder: Callable[[Any], Any], *json_types: type) -> _Converter:
    """Return a converter of `encoder` and `decoder` that first checks the type of the data to decode, and raises
    CodecError unless it is exactly one of `json_types`.
    """

    def checked(data: object) -> Any:
        if type(data) not in json_types:
            raise CodecError(f"is not {' or '.join(_JSON_TYPES[each] for each in json_types)}")
        return decoder(data)

    return _Converter(encoder, checked, json_types)


def _member(converter: _Converter, name: object, data: object) -> Any:
    try:
        return converter.decode(data)
    except CodecError as error:
        raise error.within(name) from None


def _decode_float(data: float) -> float:
    if not abs(data) < 1e308:
        raise CodecError("is not a finite number")
    return float(data)


def _decode_base64(data: str) -> bytes:
    try:
        return base64.b64decode(data, validate=True)
    except ValueError:
        raise CodecError("is not base64") from None


def _choice(choices: Sequence[Any]) -> _Converter:
    def plain(choice: Any) -> Any:
        return choice.value if isinstance(choice, Enum) else choice

    by_value = {(type(plain(choice)), plain(choice)): choice for choice in choices}

    def decoder(data: object) -> Any:
        if (type(data), data) not in by_value:
            raise CodecError(f"is none of {', '.join(str(value) for _, value in by_value)}")
        return by_value[type(data), data]

    return _typed(plain, decoder, *dict.fromkeys(kind for kind, _ in by_value))


def _annotated(base: Any, metadata: Sequence[Any], lenient: bool) -> _Converter:
    custom = next((each for each in metadata if isinstance(each, EncodedAs)), None)
    inner = _converter(custom.annotation if custom else base, lenient)
    checks = [each.check for each in metadata if isinstance(each, Range | Length | Require | FreeText)]
    lengths = [each for each in metadata if isinstance(each, Length)]
    limit = next((each.limit for each in metadata if isinstance(each, FreeText)), None)

    def encoder(value: Any) -> Any:
        value = value if limit is None else one_line(value, limit)
        return inner.encode(custom.pack(value) if custom else value)

    def decoder(data: Any) -> Any:
        if not custom and type(data) in (list, dict):
            for length in lengths:  # first, so that an oversized collection costs no time
                length.check(data)
        value = inner.decode(data)
        if custom:
            value = _construct(custom.unpack, value)
        for check in checks:
            check(value)
        return value

    return _typed(encoder, decoder, *inner.json_types)


def _construct(factory: Callable[..., T], /, *args: object, **kwargs: object) -> T:
    try:
        return factory(*args, **kwargs)
    except CodecError:
        raise
    except ValueError as error:
        raise CodecError(f"is invalid: {error}") from None


def _array(item: _Converter, collection: Callable[[Any], Any]) -> _Converter:
    order = sorted if collection is frozenset else _identity
    return _typed(
        # A string in place of a collection stays a string, so that decoding rejects it.
        lambda value: value if isinstance(value, str) else [item.encode(each) for each in order(value)],
        lambda data: collection(_member(item, index, each) for index, each in enumerate(data)),
        list,
    )


def _fixed_tuple(items: Sequence[_Converter]) -> _Converter:
    def decoder(data: list[object]) -> tuple[object, ...]:
        Length(len(items), len(items)).check(data)
        return tuple(_member(item, index, data[index]) for index, item in enumerate(items))

    return _typed(lambda value: [item.encode(each) for item, each in zip(items, value, strict=True)], decoder, list)


def _mapping(key: _Converter, item: _Converter) -> _Converter:
    def decode_key(name: str) -> Any:
        try:
            return key.decode(int(name) if key.json_types == (int,) and _INTEGER_KEY.fullmatch(name) else name)
        except CodecError as error:
            raise CodecError(f"has a key that {error.problem}") from None

    return _typed(
        lambda value: {str(key.encode(name)): item.encode(each) for name, each in value.items()},
        lambda data: {decode_key(name): _member(item, name, each) for name, each in data.items()},
        dict,
    )


def _record(cls: Any, lenient: bool) -> _Converter:
    if dataclasses.is_dataclass(cls):
        declared = [each for each in dataclasses.fields(cls) if each.init]
        names = [each.name for each in declared]
        optional = {each.name for each in declared if each.default is not each.default_factory}  # not both MISSING
    else:
        names, optional = cls._fields, set(cls._field_defaults)

    @cache
    def fields() -> dict[str, _Converter]:  # built on first use, because a class may refer to itself
        try:
            hints = typing.get_type_hints(cls, include_extras=True)
        except NameError as error:
            raise TypeError(f"{cls}: {error}. Import it at run time, and mark the class @serializable.") from None
        return {name: _converter(hints[name], lenient) for name in names}

    def decoder(data: dict[str, object]) -> Any:
        values = {}
        for name, field in fields().items():
            if name in data:
                values[name] = _member(field, name, data[name])
            elif not (lenient and name in optional):
                raise CodecError("is missing", name)
        if not lenient and len(data) > len(values):
            raise CodecError("is unknown").within(min(data.keys() - values.keys()))
        return _construct(cls, **values)

    def encoder(value: object) -> dict[str, object]:
        return {name: field.encode(getattr(value, name)) for name, field in fields().items()}

    return _typed(encoder, decoder, dict)


def _union(alternatives: Sequence[Any], lenient: bool) -> _Converter:
    records = [each for each in alternatives if _is_record(each)]
    tagged = _tagged(records, lenient) if len(records) > 1 else None
    by_class: list[tuple[Any, _Converter]] = []
    by_json_type: dict[type, _Converter] = {}
    for each in alternatives:
        converter = tagged if tagged and each in records else _converter(each, lenient)
        by_class.append((_runtime_class(each), converter))
        if by_json_type.get(converter.json_types[0], converter) is not converter:
            raise TypeError(f"The codec cannot distinguish the alternatives {alternatives!r}.")
        by_json_type[converter.json_types[0]] = converter
    for _, converter in by_class:  # an integer is also a float, unless int is an alternative too
        by_json_type = dict.fromkeys(converter.json_types, converter) | by_json_type
    exact = dict(by_class)

    def encoder(value: object) -> Any:
        matching = (converter for cls, converter in by_class if isinstance(value, cls))
        converter = exact.get(type(value)) or next(matching, None)
        return converter.encode(value) if converter else _encode_any(value)

    return _typed(encoder, lambda data: by_json_type[type(data)].decode(data), *by_json_type)


def _runtime_class(annotation: Any) -> Any:
    origin = typing.get_origin(annotation) or annotation
    if origin is Annotated:
        return _runtime_class(typing.get_args(annotation)[0])
    return origin if isinstance(origin, type) and origin is not Any else ()


def _tagged(classes: Sequence[type], lenient: bool) -> _Converter:
    by_name = {cls.__name__: _converter(cls, lenient) for cls in classes}
    tag = _choice(tuple(by_name))

    def encoder(value: object) -> dict[str, object]:
        name = type(value).__name__
        return {_TAG: name, **by_name[name].encode(value)}

    def decoder(data: dict[str, object]) -> Any:
        members = dict(data)
        return by_name[_member(tag, _TAG, members.pop(_TAG, None))].decode(members)

    return _typed(encoder, decoder, dict)
