"""Reads options from the command line, the environment, a TOML file and their defaults.

A role's options are a frozen dataclass whose fields setting() makes (checkpointd.daemon.config). That one table gives
the flags (``--stall-timeout``), the keys of the file (``stall-timeout`` in the role's table), the environment
(``CHECKPOINTD_STALL_TIMEOUT``), the help and the checks. A flag wins over the environment, and the environment over the
file. Values that do not win are checked, too.
"""

from __future__ import annotations

import argparse
import dataclasses
import difflib
import os
import re
import shlex
import tomllib
from dataclasses import dataclass
from ipaddress import IPv6Address
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, TypeVar

from checkpointd.daemon import paths
from checkpointd.daemon.units import BadValueError, format_duration, format_size, parse_duration, parse_size
from checkpointd.util.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

ENVIRONMENT_PREFIX = "CHECKPOINTD_"
# Variables with that prefix that are no options: for fault points and invariants, for the choice of a kernel, and for
# what a fence command starts. OF_TESTS: how the names of variables begin that the project's own tests use.
NO_OPTIONS = ("FAULTS", "STRICT", "KERNEL", "FENCE_UUID", "FENCE_NAME", "FENCE_DOMID", "FENCE_HOST", "FENCE_BOOT_ID")
OF_TESTS = ("LAB_", "CAMPAIGN_")
TABLES = ("primary", "secondary", "exporter")  # of a file: one for each role; a role reads its own
PORT_LIMIT = 65535
# A paragraph in each daemon's --help.
SOURCES = """\
Each option may also stand in /etc/checkpointd.toml or the file of --config, as `log-level = "debug"`
under [{role}], and in the environment, as CHECKPOINTD_LOG_LEVEL=debug. A flag wins over the environment,
and the environment over the file. Some that few people need stand only there: see docs/guide/operations.md.
Times need a unit (500us, 100ms, 1m30s), and so do sizes (64KiB, 256MiB)."""


@dataclass(frozen=True, slots=True)
class ValueType:
    """A kind of option value, such as a duration or a port, and how its text is read."""

    metavar: str  # stands for the value in --help
    parse: Callable[[str], Any]  # raises BadValueError
    toml: type = str  # of the value in a TOML file
    bounds: str = ""  # for --help


@dataclass(frozen=True, slots=True)
class Setting:
    """Describes one option: a row of its role's table. setting() keeps it in the metadata of the dataclass field."""

    kind: ValueType
    help: str
    default: str  # as a person writes it; empty: there is none
    advanced: bool  # listed in the reference, but not in --help


@dataclass(frozen=True, slots=True)
class SecondaryAddress:
    """A secondary's address: HOST[:CONTROLPORT:BULKPORT]."""

    host: str
    control_port: int
    bulk_port: int

    def __str__(self) -> str:
        return f"{_bracketed(self.host)}:{self.control_port}:{self.bulk_port}"


@dataclass(frozen=True, slots=True)
class ListenAddress:
    """An address to listen on: HOST:PORT or HOST:auto."""

    host: str
    port: int | None  # None: auto

    def __str__(self) -> str:
        return f"{_bracketed(self.host)}:{'auto' if self.port is None else self.port}"


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host


class Options(Protocol):
    """The interface of a role's dataclass of options, as add_arguments() and load() use it."""

    __dataclass_fields__: ClassVar[dict[str, Any]]
    role: ClassVar[str]  # name of its table in the file
    first: ClassVar[tuple[str, ...]]  # the options that --help shows first, in this order

    @classmethod
    def names_of_all_roles(cls) -> set[str]:
        """Return the field names of all roles' options, because one environment may serve several daemons."""
        ...

    def contradictions(self) -> Iterator[tuple[tuple[str, ...], str]]:
        """Yield the names of options that do not go together, and why."""
        ...


OptionsT = TypeVar("OptionsT", bound=Options)
Number = TypeVar("Number", int, float)


def setting(kind: ValueType, default: str | Callable[[], Any], text: str, *, advanced: bool = False) -> Any:
    """Return the dataclass field of an option. `default`: as an operator would type it (empty: None), or a function
    that returns the value. `advanced`: omit the option from --help.
    """
    if callable(default):
        row = Setting(kind, text, str(default()), advanced)
        return dataclasses.field(default_factory=default, metadata={"setting": row})
    value = kind.parse(default) if default else None
    return dataclasses.field(default=value, metadata={"setting": Setting(kind, text, default, advanced)})


def _bounded(low: Number, high: Number, show: Callable[[Number], str], value: Number) -> Number:
    if not low <= value <= high:
        raise BadValueError(f"{show(value)} is not between {show(low)} and {show(high)}")
    return value


def duration(low: str, high: str) -> ValueType:
    """Return the Kind of a duration from `low` to `high`, such as 100ms. Its value is integer nanoseconds."""
    least, most = parse_duration(low), parse_duration(high)
    return ValueType(
        "TIME", lambda text: _bounded(least, most, format_duration, parse_duration(text)), bounds=f"{low} to {high}"
    )


def duration_or_auto(low: str, high: str) -> ValueType:
    """Return the Kind of a duration, as duration() does, that may also be `auto`. Then its value is None."""
    kind = duration(low, high)
    return ValueType("TIME|auto", lambda text: None if text == "auto" else kind.parse(text), bounds=kind.bounds)


def percentage(low: float, high: float) -> ValueType:
    """Return the Kind of a percentage from `low` to `high`, such as 5%. Its value is a share: 0.05."""

    def parse(text: str) -> float:
        if not re.fullmatch(r"[0-9]{1,3}(\.[0-9]{1,6})?%", text):
            raise BadValueError(f"{text!r} is not a percentage, such as 5% or 0.5%")
        return _bounded(low, high, "{:g}%".format, float(text[:-1])) / 100

    return ValueType("PERCENT", parse, bounds=f"{low:g}% to {high:g}%")


def size(low: str, high: str) -> ValueType:
    """Return the Kind of a size from `low` to `high`, such as 64KiB. Its value is integer bytes."""
    least, most = parse_size(low), parse_size(high)
    return ValueType(
        "SIZE", lambda text: _bounded(least, most, format_size, parse_size(text)), bounds=f"{low} to {high}"
    )


def integer(low: int, high: int, metavar: str = "N") -> ValueType:
    def parse(text: str) -> int:
        if not re.fullmatch(r"-?[0-9]{1,18}", text):
            raise BadValueError(f"{text!r} is not a whole number")
        return _bounded(low, high, str, int(text))

    return ValueType(metavar, parse, toml=int, bounds=f"{low} to {high}")


def choice(*names: str) -> ValueType:
    def parse(text: str) -> str:
        if text not in names:
            raise BadValueError(f"{text!r} is not one of {', '.join(names)}")
        return text

    return ValueType("|".join(names), parse)


def switch() -> ValueType:
    """Return the Kind of an option that is on or off: ``--option`` or ``--option=no``, in a file true or false."""
    words = {"yes": True, "true": True, "1": True, "no": False, "false": False, "0": False}

    def parse(text: str) -> bool:
        if text.lower() not in words:
            raise BadValueError(f"{text!r} is neither yes nor no")
        return words[text.lower()]

    return ValueType("yes|no", parse, toml=bool)


def text_value(metavar: str, pattern: str, meaning: str) -> ValueType:
    def parse(text: str) -> str:
        if not re.fullmatch(pattern, text):
            raise BadValueError(f"{text!r} is not {meaning}")
        return text

    return ValueType(metavar, parse)


def command() -> ValueType:
    """Return the Kind of a command line. Its value is a tuple of words, split as a shell splits them. Variables
    and patterns are not expanded.
    """

    def parse(text: str) -> tuple[str, ...]:
        try:
            words = tuple(shlex.split(text))
        except ValueError as error:
            raise BadValueError(f"{text!r} is not a command line: {error}") from None
        if not words or "\0" in text:
            raise BadValueError(f"{text!r} is not a command line")
        return words

    return ValueType("COMMAND", parse)


def uuid_value() -> ValueType:
    pattern = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")

    def parse(text: str) -> str:
        if not pattern.fullmatch(text.lower()):
            raise BadValueError(f"{text!r} is not a UUID (8-4-4-4-12 hexadecimal digits)")
        return text.lower()

    return ValueType("UUID", parse)


def directory() -> ValueType:
    def parse(text: str) -> Path:
        if not text or "\0" in text:
            raise BadValueError("is not a path")
        return Path(text).absolute()

    return ValueType("PATH", parse)


_IPV6 = r"[0-9A-Fa-f:.]+(?:%[\w.-]+)?"  # what may stand in brackets, with the interface of a link-local address


def host() -> ValueType:
    """Return the Kind of a host name or address without a port. An IPv6 address may be in brackets, which it needs
    before a port.
    """

    def parse(text: str) -> str:
        if match := re.fullmatch(rf"\[({_IPV6})\]|([^\s\[\]/]{{1,253}})", text):
            return match[1] or match[2]
        raise BadValueError(f"{text!r} is not a host name or address")

    return ValueType("HOST", parse)


def _is_ipv6(text: str) -> bool:
    try:
        IPv6Address(text)
    except ValueError:
        return False
    return True


def _split_address(text: str) -> tuple[str, list[str]]:
    """Return the host, and what follows it, split at colons. An IPv6 address must be in brackets if a port follows.
    Raises BadValueError.
    """
    if _is_ipv6(text):
        return text, []
    pattern = rf"(?:\[(?P<six>{_IPV6})\]|(?P<host>[^\s:\[\]]+))(?P<rest>(?::[^:]*)*)"
    match = re.fullmatch(pattern, text)
    if match is None or (match["host"] and "::" in text):
        raise BadValueError(f"{text!r} is not an address (an IPv6 host before a port is written in brackets)")
    return match["six"] or match["host"], match["rest"].split(":")[1:]


def _port(text: str, low: int = 1) -> int:
    if not re.fullmatch(r"[0-9]{1,5}", text) or not low <= int(text) <= PORT_LIMIT:
        raise BadValueError(f"{text!r} is not a port ({low} to {PORT_LIMIT})")
    return int(text)


def endpoint(control_port: int, bulk_port: int) -> ValueType:
    def parse(text: str) -> SecondaryAddress:
        host, ports = _split_address(text)
        if not ports:
            return SecondaryAddress(host, control_port, bulk_port)
        if len(ports) != 2:
            raise BadValueError(f"{text!r} is neither HOST nor HOST:CONTROLPORT:BULKPORT")
        return SecondaryAddress(host, _port(ports[0]), _port(ports[1]))

    return ValueType("HOST[:CONTROLPORT:BULKPORT]", parse)


def address(*, auto: bool) -> ValueType:
    """Return the Kind of an address to listen on, HOST:PORT. With port 0 the kernel chooses a free one. If `auto` is
    True, HOST:auto is allowed, too, and the daemon chooses the port.
    """

    def parse(text: str) -> ListenAddress:
        host, ports = _split_address(text)
        if len(ports) != 1:
            raise BadValueError(f"{text!r} is not HOST:PORT")
        if auto and ports[0] == "auto":
            return ListenAddress(host, None)
        return ListenAddress(host, _port(ports[0], low=0))

    return ValueType("HOST:PORT", parse)


def name_of(field_name: str) -> str:
    """Return the name of a field's option as people write it: ``ack-timeout`` for ``ack_timeout``."""
    return field_name.replace("_", "-")


def rows(cls: type[Options]) -> dict[str, Setting]:
    """Return the descriptions of a role's options, by field name."""
    fields = cls.__dataclass_fields__
    return {name: field.metadata["setting"] for name, field in fields.items() if field.metadata}


def add_arguments(parser: argparse.ArgumentParser, cls: type[Options]) -> None:
    """Give `parser` the flags of a role. Their values stay text: load() reads them, and names all faults at once."""
    table = rows(cls)
    alone: dict[str, Any] = {"nargs": "?", "const": "yes"}  # the flag may stand without a value
    first = parser.add_argument_group("the options that matter first")
    others = parser.add_argument_group("more options", SOURCES.format(role=cls.role))
    for name in (*cls.first, *(name for name in table if name not in cls.first)):
        row = table[name]
        default = f"default {row.default}" if row.default not in ("", "no") else ""
        notes = "; ".join(filter(None, (row.kind.bounds, default)))
        text = (row.help + (f" ({notes})" if notes else "")).replace("%", "%%")  # argparse's sign
        (first if name in cls.first else others).add_argument(
            "--" + name_of(name),
            dest=name,
            metavar=row.kind.metavar,
            help=argparse.SUPPRESS if row.advanced else text,
            **(alone if row.kind.toml is bool else {}),
        )
    # main() then leaves unknown flags to load(), which names them beside all other faults.
    parser.set_defaults(reports_unknown=True)


@dataclass(frozen=True, slots=True)
class OptionValue:
    """A value that somebody gave for an option: where it was given, for which field, and its text."""

    where: str
    field: str
    text: str


class OptionErrors:
    """Collects what is wrong with the given options, so that a person sees all of it at once."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.fields: set[str] = set()

    def add(self, where: str, what: str, field: str = "") -> None:
        self.lines.append(f"{where}: {what}")
        self.fields.add(field)

    def raise_if_any(self) -> None:
        if self.lines:
            raise UsageError("\n  ".join(["wrong arguments or configuration:", *self.lines]))


def load(cls: type[OptionsT], args: argparse.Namespace, environ: Mapping[str, str] = os.environ) -> OptionsT:
    """Read the options of a role from flags, environment, file and defaults. Raises one UsageError that lists all
    faults, each with its option or its file and line.
    """
    table, faults = rows(cls), OptionErrors()
    for flag in getattr(args, "unknown", ()):
        faults.add(flag, "no such option" + _meant(flag, ("--" + name_of(name) for name in table)))
    flags = [
        OptionValue("--" + name_of(name), name, text)
        for name in table
        if (text := getattr(args, name, None)) is not None
    ]
    variables = [
        OptionValue(variable, name, text)
        for name in table
        if (text := environ.get(variable := ENVIRONMENT_PREFIX + name.upper()))  # empty is unset
    ]
    _find_strange_variables(environ, cls.names_of_all_roles(), faults)
    file = next((given.text for given in flags if given.field == "config"), None) or paths.config_file(environ)
    in_file = _read_file(Path(file), cls, faults) if file else []

    values: dict[str, Any] = {}
    for given in [*in_file, *variables, *flags]:  # the later wins
        row = table[given.field]
        try:
            values[given.field] = row.kind.parse(given.text)
        except BadValueError as error:
            faults.add(given.where, str(error), given.field)
    options = cls(**values)
    for fields, why in options.contradictions():
        if not faults.fields.intersection(fields):
            faults.add(" and ".join("--" + name_of(name) for name in fields), why)
    faults.raise_if_any()
    return options


def _find_strange_variables(environ: Mapping[str, str], options: set[str], faults: OptionErrors) -> None:
    """Add each environment variable that has the prefix and is no option to `faults`. A mistyped one would leave its
    option at the default, such as a standby without its fence.
    """
    known = {ENVIRONMENT_PREFIX + name.upper() for name in (*options, *NO_OPTIONS)}
    of_tests = tuple(ENVIRONMENT_PREFIX + beginning for beginning in OF_TESTS)
    for variable, text in environ.items():
        ours = variable.startswith(ENVIRONMENT_PREFIX) and not variable.startswith(of_tests)
        if ours and text and variable not in known:
            faults.add(variable, "no such option" + _meant(variable, known))


def _meant(word: str, known: Iterable[str]) -> str:
    close = difflib.get_close_matches(word.partition("=")[0], list(known), n=1)
    return f"; did you mean {close[0]}?" if close else ""


def _read_file(path: Path, cls: type[Options], faults: OptionErrors) -> list[OptionValue]:
    """Return the values of a role's table in a TOML file, and the host's directories from any table. Add what is wrong
    with the file to `faults`.
    """
    try:
        text = path.read_text(encoding="utf-8")
        document = tomllib.loads(text)
    except OSError as error:
        faults.add(str(path), f"cannot be read: {error.strerror}")
        return []
    except UnicodeDecodeError:
        faults.add(str(path), "is not text in UTF-8")
        return []
    except tomllib.TOMLDecodeError as error:
        line = re.search(r"at line (\d+)", str(error))
        faults.add(f"{path}:{line[1]}" if line else str(path), str(error))
        return []
    for name, value in document.items():
        if name not in TABLES or not isinstance(value, dict):
            tables = ", ".join(f"[{table}]" for table in TABLES)
            faults.add(_place(path, text, name, ""), f"{name!r} is not one of the tables {tables}")
    entries, table = document.get(cls.role, {}), rows(cls)
    given = []
    for key, value in entries.items() if isinstance(entries, dict) else ():
        where, field = _place(path, text, cls.role, key), key.replace("-", "_")
        if field not in table or "_" in key or field == "config":
            faults.add(where, f"no such option: {key}" + _meant(key, map(name_of, table)))
            continue
        kind = table[field].kind
        if type(value) is not kind.toml:  # not isinstance: a bool is an int to Python
            faults.add(where, f"{key} must be {_TOML_NAMES[kind.toml]}, not {value!r}", field)
        else:
            given.append(OptionValue(f"{where}: {key}", field, str(value)))
    for key in paths.HOST_KEYS:
        if (field := key.replace("-", "_")) in table and field not in faults.fields:
            try:
                if shared := paths.host_directory(key, paths.values_of(document, key)):
                    given.append(OptionValue(f"{path}: {key}", field, str(shared)))
            except UsageError as error:
                faults.add(str(path), str(error), field)
    return given


_TOML_NAMES = {str: "a string in quotes", int: "a whole number", bool: "true or false"}


def _place(path: Path, text: str, table: str, key: str) -> str:
    """Return FILE:LINE of a key, or of its table's head if `key` is empty. (tomllib keeps no positions.)"""
    head = re.compile(r"""\s*\[\s*["']?([\w-]+)["']?\s*\]""")
    wanted = re.compile(rf"""\s*["']?{re.escape(key or table)}["']?\s*=""")
    current = ""
    for number, line in enumerate(text.split("\n"), 1):
        if match := head.match(line):
            current = match[1]
            if not key and current == table:
                return f"{path}:{number}"
        elif current == (table if key else "") and wanted.match(line):
            return f"{path}:{number}"
    return str(path)
