"""Parses options from the command line, the environment and a TOML file.

A role's options are a frozen dataclass of setting() fields (checkpointd.daemon.config). That one table defines the
flags (``--stall-timeout``), the keys of the file (``stall-timeout`` in the role's table), the environment variables
(``CHECKPOINTD_STALL_TIMEOUT``), the help and the validation. A flag overrides the environment, which overrides the
file. Overridden values are validated too. A running primary has a fourth source above these, its *overrides*.
"""

from __future__ import annotations

import argparse
import dataclasses
import ipaddress
import os
import re
import shlex
import socket
import tomllib
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from ipaddress import IPv6Address
from pathlib import Path
from typing import Any, ClassVar, Protocol, TypeVar

from checkpointd.daemon import fence_tables, paths
from checkpointd.daemon.units import BadValueError, format_duration, format_size, parse_duration, parse_size
from checkpointd.util import codec
from checkpointd.util.errors import UsageError
from checkpointd.util.fence_device import FenceDevice, normalized_address
from checkpointd.util.spelling import suggestion

ENVIRONMENT_PREFIX = "CHECKPOINTD_"
# Variables with that prefix that are not options: failpoints, invariants, the SIMD implementation, and the environment
# of fence commands, of a drill's probe and of the event hook. TEST_PREFIXES: variables of the test suite.
NON_OPTIONS = (
    *("FAULTS", "STRICT", "SIMD"),
    *("FENCE_UUID", "FENCE_NAME", "FENCE_DOMID", "FENCE_HOST", "FENCE_BOOT_ID"),
    *("DRILL_UUID", "DRILL_GUEST", "DRILL_DOMID", "DRILL_ADDRESS"),
    *("EVENT_ROLE", "EVENT_STATE", "EVENT_CODE", "EVENT_GUEST", "EVENT_TEXT"),
)
OVERRIDES = "overrides"  # CHECKPOINTD_OVERRIDES: the overrides that the agent gives a new primary, as a JSON object
TEST_PREFIXES = ("LAB_", "CAMPAIGN_")
TABLES = ("primary", "secondary", "agent")  # of the file; each role reads its own table
POSITIONAL = "guest"  # the field that is given without a flag
PORT_LIMIT = 65535
ADDRESSES_MAX = 4  # of one host; each takes six of a primary's 64 ZeroMQ sockets
# A paragraph in each daemon's --help.
SOURCES = """\
Each option can also be set in /etc/checkpointd.toml or the --config file (`log-level = "debug"` under
[{role}]), or in the environment (CHECKPOINTD_LOG_LEVEL=debug). A flag overrides the environment, which
overrides the file. Advanced options are listed only in the reference manual.
Durations and sizes require a unit: 500us, 100ms, 1m30s; 64KiB, 256MiB."""


@dataclass(frozen=True, slots=True)
class ValueType:
    """The type of an option's value, such as a duration or a port, with its parser."""

    metavar: str  # placeholder for the value in --help
    parse: Callable[[str], Any]  # raises BadValueError
    toml: type = str  # of the value in a TOML file
    bounds: str = ""  # for --help
    show: Callable[[Any], str] = str  # formats a parsed value
    is_secret: bool = False  # the value may contain a password


@dataclass(frozen=True, slots=True)
class Setting:
    """The description of one option, stored in the metadata of its dataclass field."""

    kind: ValueType
    help: str
    default: str  # as an operator would type it; empty: no default
    _: KW_ONLY
    advanced: bool  # listed in the reference, but not in --help
    reloadable: bool  # a running primary applies a change


@dataclass(frozen=True, slots=True)
class SecondaryAddress:
    """A secondary's addresses: HOST[,HOST...][:CONTROLPORT:BULKPORT]."""

    host: str
    control_port: int
    bulk_port: int
    fallbacks: tuple[str, ...] = ()  # further IP addresses, in order of preference

    @property
    def addresses(self) -> tuple[str, ...]:
        return self.host, *self.fallbacks

    def __str__(self) -> str:
        return f"{','.join(map(_bracketed, self.addresses))}:{self.control_port}:{self.bulk_port}"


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

    @classmethod
    def names_of_all_roles(cls) -> set[str]:
        """Return the field names of all roles' options, because one environment may serve several daemons."""
        ...

    def contradictions(self) -> Iterator[tuple[tuple[str, ...], str]]:
        """Yield each conflict among these options, as the names of the fields involved and an error message."""
        ...


OptionsT = TypeVar("OptionsT", bound=Options)
Number = TypeVar("Number", int, float)


def setting(
    kind: ValueType, default: str | Callable[[], Any], text: str, *, advanced: bool = False, reloadable: bool = False
) -> Any:
    """Return the dataclass field of an option, with `text` as its help. `default` is text as an operator would type it
    (empty for None), or a function that returns the value. --help omits an `advanced` option. A running primary applies
    changes of a `reloadable` one.
    """
    if callable(default):
        row = Setting(kind, text, str(default()), advanced=advanced, reloadable=reloadable)
        return dataclasses.field(default_factory=default, metadata={"setting": row})
    value = kind.parse(default) if default else None
    return dataclasses.field(
        default=value, metadata={"setting": Setting(kind, text, default, advanced=advanced, reloadable=reloadable)}
    )


def _bounded(low: Number, high: Number, show: Callable[[Number], str], value: Number) -> Number:
    if not low <= value <= high:
        raise BadValueError(f"{show(value)} is not between {show(low)} and {show(high)}")
    return value


def duration(low: str, high: str) -> ValueType:
    """Return the option type for a duration from `low` to `high`, such as 100ms. It parses to integer nanoseconds."""
    least, most = parse_duration(low), parse_duration(high)
    return ValueType(
        "TIME",
        lambda text: _bounded(least, most, format_duration, parse_duration(text)),
        bounds=f"{low} to {high}",
        show=format_duration,
    )


def percentage(low: float, high: float) -> ValueType:
    """Return the option type for a percentage from `low` to `high`, such as 5%. It parses to a fraction: 0.05."""

    def parse(text: str) -> float:
        if not re.fullmatch(r"[0-9]{1,4}(\.[0-9]{1,6})?%", text):
            raise BadValueError(f"{text!r} is not a percentage, such as 5% or 0.5%")
        return _bounded(low, high, "{:g}%".format, float(text[:-1])) / 100

    return ValueType("PERCENT", parse, bounds=f"{low:g}% to {high:g}%", show=lambda share: f"{100 * share:g}%")


def size(low: str, high: str) -> ValueType:
    """Return the option type for a size from `low` to `high`, such as 64KiB. It parses to integer bytes."""
    least, most = parse_size(low), parse_size(high)
    return ValueType(
        "SIZE",
        lambda text: _bounded(least, most, format_size, parse_size(text)),
        bounds=f"{low} to {high}",
        show=format_size,
    )


def integer(low: int, high: int, metavar: str = "N") -> ValueType:
    def parse(text: str) -> int:
        if not re.fullmatch(r"-?[0-9]{1,18}", text):
            raise BadValueError(f"{text!r} is not an integer")
        return _bounded(low, high, str, int(text))

    return ValueType(metavar, parse, toml=int, bounds=f"{low} to {high}")


def choice(*names: str) -> ValueType:
    def parse(text: str) -> str:
        if text not in names:
            raise BadValueError(f"{text!r} is not one of {', '.join(names)}")
        return text

    return ValueType("|".join(names), parse)


def switch() -> ValueType:
    """Return the option type for a boolean: ``--option`` or ``--option=no``; in a file, true or false."""
    words = {"yes": True, "true": True, "1": True, "no": False, "false": False, "0": False}

    def parse(text: str) -> bool:
        if text.lower() not in words:
            raise BadValueError(f"{text!r} is neither yes nor no")
        return words[text.lower()]

    return ValueType("yes|no", parse, toml=bool, show=lambda on: "yes" if on else "no")


def unicast_address() -> ValueType:
    """Return the option type for another machine's IP address, without an IPv6 zone. It parses to canonical form."""

    def parse(text: str) -> str:
        with suppress(ValueError):
            found = ipaddress.ip_address(text)
            if not (found.is_multicast or found.is_unspecified or found.is_loopback or "%" in text):
                return str(found)
        raise BadValueError(f"{text!r} is not the IP address of another machine")

    return ValueType("IP", parse)


def text_value(metavar: str, pattern: str, meaning: str) -> ValueType:
    def parse(text: str) -> str:
        if not re.fullmatch(pattern, text):
            raise BadValueError(f"{text!r} is not {meaning}")
        return text

    return ValueType(metavar, parse)


def command() -> ValueType:
    """Return the option type for a command line, which is split into a tuple as by a shell, but without expansions.

    Error messages do not repeat the value: it may have a password, and `status` shows them on every host.
    """

    def parse(text: str) -> tuple[str, ...]:
        try:
            words = tuple(shlex.split(text))
        except ValueError as error:
            raise BadValueError(f"is not a command line: {error}") from None
        if not words or "\0" in text:
            raise BadValueError("is not a command line")
        return words

    return ValueType("COMMAND", parse, is_secret=True)


def storage_list() -> ValueType:
    """Return the option type for a list of absolute paths and the word `lvm`, split into a tuple as by a shell."""

    def parse(text: str) -> tuple[str, ...]:
        entries: tuple[str, ...] = command().parse(text)
        for entry in entries:
            if entry != paths.ALL_GROUPS and not entry.startswith("/"):
                raise BadValueError(f"{entry!r} is neither an absolute path nor {paths.ALL_GROUPS}")
        return entries

    return ValueType("PATHS", parse, show=shlex.join)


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


_IPV6 = r"[0-9A-Fa-f:.]+(?:%[\w.-]+)?"  # an address in brackets, with the interface of a link-local address


class HostNameError(BadValueError):
    """An option has a host name in place of an IP address."""


def ip_host(text: str) -> str:
    """Return `text` if it is an IP address, and 127.0.0.1 for `localhost`. Raises HostNameError.

    A name would be resolved again for each connection, and the name server may be a guest that is waiting for it.
    """
    if text == "localhost":
        return "127.0.0.1"
    try:
        ipaddress.ip_address(text)
    except ValueError:
        raise HostNameError(f"{text!r} is not an IP address, and a recovery must not need a name server") from None
    return text


def address_hint(flag: str, text: str) -> str:
    """Return the hint for a flag whose value `text` has a host name: if possible, the same flag with the name resolved
    to an IP address. Blocks while it queries the name server.
    """
    host = r"(?:^|(?<=,))(\s*(?:\w+://)?)([\w.-]+)(?=(?::\w+){0,2}/?\s*(?:,|$))"  # before any ports
    with suppress(OSError, UnicodeError):
        corrected = re.sub(host, lambda match: match[1] + socket.gethostbyname(match[2]), text)
        if corrected != text and "127.0.1.1" not in corrected:  # Debian's address for the host's own name
            return f"Use `{flag} {corrected}`."
    return f"Pass an IP address to {flag}."


def hosts() -> ValueType:
    """Return the option type for comma-separated IP addresses. It parses to a tuple, with parse_hosts()."""
    return ValueType("IP[,...]", parse_hosts)


def parse_hosts(text: str) -> tuple[str, ...]:
    """Parse comma-separated IP addresses, without a port. IPv6 may be in brackets. Raises BadValueError."""
    found = tuple(ip_host(re.sub(rf"^\[({_IPV6})\]$", r"\1", each.strip())) for each in text.split(","))
    distinct = set(map(normalized_address, found)) - {"0.0.0.0", "::"}  # noqa: S104 - they are rejected
    if len(found) > 1 and not len(distinct) == len(found) <= ADDRESSES_MAX:
        raise BadValueError(f"{text!r} is not a list of up to {ADDRESSES_MAX} different IP addresses")
    return found


def _is_ipv6(text: str) -> bool:
    try:
        IPv6Address(text)
    except ValueError:
        return False
    return True


def _split_address(text: str) -> tuple[str, list[str]]:
    """Split `text` into the host and the colon-separated fields after it. Raises BadValueError."""
    if _is_ipv6(text):
        return text, []
    pattern = rf"(?:\[(?P<six>{_IPV6})\]|(?P<host>[^\s:\[\]]+))(?P<rest>(?::[^:]*)*)"
    match = re.fullmatch(pattern, text)
    if match is None or (match["host"] and "::" in text):
        raise BadValueError(f"{text!r} is not an address (an IPv6 host before a port must be in brackets)")
    return match["six"] or match["host"], match["rest"].split(":")[1:]


def _port(text: str, low: int = 1) -> int:
    if not re.fullmatch(r"[0-9]{1,5}", text) or not low <= int(text) <= PORT_LIMIT:
        raise BadValueError(f"{text!r} is not a port ({low} to {PORT_LIMIT})")
    return int(text)


def endpoint(control_port: int, bulk_port: int) -> ValueType:
    def parse(text: str) -> SecondaryAddress:
        others, comma, last = text.rpartition(",")
        last, ports = _split_address(last.strip())
        host, *fallbacks = parse_hosts(others + comma + last)
        if not ports:
            return SecondaryAddress(host, control_port, bulk_port, tuple(fallbacks))
        if len(ports) != 2:
            raise BadValueError(f"{text!r} is neither IP nor IP:CONTROLPORT:BULKPORT")
        return SecondaryAddress(host, _port(ports[0]), _port(ports[1]), tuple(fallbacks))

    return ValueType("IP[,...][:CONTROLPORT:BULKPORT]", parse)


def address(*, auto: bool) -> ValueType:
    """Return the option type for a listen address, HOST:PORT. With port 0, the kernel chooses one. If `auto` is set,
    HOST:auto is accepted too.
    """

    def parse(text: str) -> ListenAddress:
        host, ports = _split_address(text)
        if len(ports) != 1:
            raise BadValueError(f"{text!r} is not IP:PORT")
        port = None if auto and ports[0] == "auto" else _port(ports[0], low=0)
        return ListenAddress(ip_host(host), port)

    return ValueType("IP:PORT", parse)


def name_of(field_name: str) -> str:
    """Return the option name of a field: ``ack-timeout`` for ``ack_timeout``."""
    return field_name.replace("_", "-")


def argument_of(field_name: str) -> str:
    """Return the command-line name of an option's field, such as ``--ack-timeout`` or the positional ``GUEST``."""
    return field_name.upper() if field_name == POSITIONAL else f"--{name_of(field_name)}"


def rows(cls: type[Options]) -> dict[str, Setting]:
    """Return the descriptions of a role's options, by field name."""
    fields = cls.__dataclass_fields__
    return {name: field.metadata["setting"] for name, field in fields.items() if field.metadata}


def in_effect(options: Any) -> dict[str, str]:
    """Return the value of each option as text, by its name; empty: unset. Those that may be secret are omitted."""
    return {
        name_of(name): "" if (value := getattr(options, name)) is None else row.kind.show(value)
        for name, row in rows(type(options)).items()
        if not row.kind.is_secret
    }


def differences(old: OptionsT, new: OptionsT) -> list[str]:
    """Return the names of the fields that differ."""
    return [name for name in old.__dataclass_fields__ if getattr(old, name) != getattr(new, name)]


def add_arguments(
    parser: argparse.ArgumentParser,
    cls: type[Options],
    everyday: Sequence[str] = (),
    others: Container[str] | None = None,
) -> None:
    """Add the flags of a role to `parser`. Values stay strings, so that load() can report all errors together.

    `everyday` names the fields that --help lists first, in this order. Of the remaining fields, those in `others` get a
    flag under "other options"; all of them do if `others` is None.
    """
    table = rows(cls)
    for name in everyday:
        add_argument(parser, name, table.pop(name))
    group = parser.add_argument_group("other options", SOURCES.format(role=cls.role))
    for name, row in table.items():
        if others is None or name in others:
            add_argument(group, name, row)
    # The parser leaves unknown flags to load(), which reports them with all other errors.
    parser.set_defaults(reports_unknown=True)


def add_argument(group: argparse._ActionsContainer, name: str, row: Setting) -> None:
    """Add the option `row`, whose field is `name`, to an argparse `group`. argparse leaves its value a string."""
    if name == POSITIONAL:
        group.add_argument(name, nargs="?", metavar=row.kind.metavar, help=row.help)
        return
    optional_value: dict[str, Any] = {"nargs": "?", "const": "yes"}
    default = f"default {row.default}" if row.default not in ("", "no") else ""
    notes = "; ".join(filter(None, (row.kind.bounds, default)))
    text = (row.help + (f" ({notes})" if notes else "")).replace("%", "%%")  # argparse interprets %
    group.add_argument(
        argument_of(name),
        dest=name,
        metavar=row.kind.metavar,
        help=argparse.SUPPRESS if row.advanced else text,
        **(optional_value if row.kind.toml is bool else {}),
    )


@dataclass(frozen=True, slots=True)
class OptionValue:
    """The unparsed value of an option, with its source (flag, variable, or file and line)."""

    where: str
    field: str
    text: str


class OptionErrors:
    """Collects errors in options, so that they are reported together."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.fields: set[str] = set()

    def add(self, where: str, what: str, field: str = "") -> None:
        self.lines.append(f"{where}: {what}")
        self.fields.add(field)

    def add_contradictions(self, options: Options) -> None:
        for fields, why in options.contradictions():
            if not self.fields.intersection(fields):
                self.add(", ".join(argument_of(name) for name in fields), why)

    def raise_if_any(self) -> None:
        if self.lines:
            raise UsageError("\n  ".join(["Invalid arguments or configuration:", *dict.fromkeys(self.lines)]))


def load(
    cls: type[OptionsT],
    args: argparse.Namespace,
    environ: Mapping[str, str] = os.environ,
    overrides: Mapping[str, str] | None = None,
    content: str | None = None,
) -> OptionsT:
    """Parse a role's options from flags (`args`), environment and configuration file, in that order of precedence.
    Raises one UsageError that lists all errors, each with its source.

    `overrides` maps option names to values that replace their flags and variables; an empty value only removes those.
    If `content` is given, it is used as the text of the configuration file.
    """
    table, errors = rows(cls), OptionErrors()
    for flag in getattr(args, "unknown", ()):
        errors.add(flag, "no such option" + suggestion(flag, (argument_of(name) for name in table if name in args)))
    flags = [
        OptionValue(argument_of(name), name, text) for name in table if (text := getattr(args, name, None)) is not None
    ]
    variables = [
        OptionValue(variable, name, text)
        for name in table
        if (text := environ.get(variable := ENVIRONMENT_PREFIX + name.upper()))  # empty is unset
    ]
    for name, text in (overrides or {}).items():
        field = name.replace("-", "_")
        flags, variables = ([given for given in source if given.field != field] for source in (flags, variables))
        if field not in table:
            errors.add(f"--{name}", "no such option")
        elif text:
            flags.append(OptionValue(f"--{name}", field, text))
    _check_variables(environ, cls.names_of_all_roles(), errors)
    file = file_of(args, environ)
    if content is None:
        content = read_text(file, errors) if file else ""
    options = parse(cls, file, content, [*variables, *flags], errors)
    errors.raise_if_any()
    return options


def file_of(args: argparse.Namespace, environ: Mapping[str, str] = os.environ) -> Path | None:
    """Return the path of the configuration file: --config, or else paths.config_file(). None: neither names one."""
    return Path(given) if (given := getattr(args, "config", None)) else paths.config_file(environ)


def parse(
    cls: type[OptionsT], file: Path | None, content: str, others: Sequence[OptionValue], errors: OptionErrors
) -> OptionsT:
    """Parse a role's options from the `content` of its configuration file and from `others`, which override the file.
    Invalid values are skipped. They and any contradictions are added to `errors`.
    """
    table = rows(cls)
    in_file, devices = _parse_file(file or paths.CONFIG_FILE, content, cls, errors)
    values: dict[str, Any] = {"fence_devices": devices} if "fence_devices" in cls.__dataclass_fields__ else {}
    for given in [*in_file, *others]:  # later values override earlier ones
        row = table[given.field]
        try:
            values[given.field] = row.kind.parse(given.text)
        except BadValueError as error:
            # Only for a flag, because daemons check the file while they run, and must not wait for a name server.
            has_name = isinstance(error, HostNameError) and given.where.startswith("--")
            hint = f". {address_hint(given.where, given.text)}" if has_name else ""
            errors.add(given.where, f"{error}{hint}", given.field)
    options = cls(**values)
    errors.add_contradictions(options)
    return options


def check_consistent(options: Options) -> None:
    """Check that the options do not contradict each other. Raises one UsageError that lists all contradictions."""
    errors = OptionErrors()
    errors.add_contradictions(options)
    errors.raise_if_any()


def initial_overrides(environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the options that the agent has passed to this primary in $CHECKPOINTD_OVERRIDES, by name. Raises
    UsageError if the variable is invalid.
    """
    variable = ENVIRONMENT_PREFIX + OVERRIDES.upper()
    try:
        return codec.loads(dict[str, str], os.fsencode(environ.get(variable) or "{}"))
    except codec.CodecError as error:
        raise UsageError(f"{variable} is invalid: {error}. Unset it: it is reserved for the agent.") from None


def _check_variables(environ: Mapping[str, str], options: set[str], errors: OptionErrors) -> None:
    """Add an error for each CHECKPOINTD_ environment variable that is unknown. A typing error would otherwise leave an
    option, such as the fence command, at its default.
    """
    known = {ENVIRONMENT_PREFIX + name.upper() for name in (*options, *NON_OPTIONS, OVERRIDES)}
    test_prefixes = tuple(ENVIRONMENT_PREFIX + prefix for prefix in TEST_PREFIXES)
    for variable, text in environ.items():
        has_prefix = variable.startswith(ENVIRONMENT_PREFIX) and not variable.startswith(test_prefixes)
        if has_prefix and text and variable not in known:
            errors.add(variable, "no such option" + suggestion(variable, known))


def read_text(path: Path, errors: OptionErrors) -> str:
    """Return the content of a configuration file. After a failure it is empty, and `errors` has the cause."""
    try:
        return path.read_text(encoding="utf-8")
    except OSError as error:
        errors.add(str(path), f"cannot be read: {error.strerror}")
    except UnicodeDecodeError:
        errors.add(str(path), "is not valid UTF-8")
    return ""


def _parse_file(
    path: Path, text: str, cls: type[Options], errors: OptionErrors
) -> tuple[list[OptionValue], tuple[FenceDevice, ...]]:
    """Parse the text of a configuration file. Return the unparsed values of the role's options, including state-dir and
    run-dir from any table, and the fence devices. Faults are added to `errors`.
    """
    try:
        document = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        line = re.search(r"at line (\d+)", str(error))
        errors.add(f"{path}:{line[1]}" if line else str(path), str(error))
        return [], ()
    devices = _read_devices(path, document.pop(fence_tables.TABLE, []), errors)
    for name, value in document.items():
        if name not in TABLES or not isinstance(value, dict):
            tables = ", ".join(f"[{table}]" for table in TABLES)
            errors.add(_location(path, text, name, ""), f"{name!r} is not one of the tables {tables}, [[fence]]")
    entries, table = document.get(cls.role, {}), rows(cls)
    given = []
    for key, value in entries.items() if isinstance(entries, dict) else ():
        where, field = _location(path, text, cls.role, key), key.replace("-", "_")
        if field not in table or "_" in key or field == "config":
            errors.add(where, f"no such option: {key}" + suggestion(key, map(name_of, table)))
            continue
        kind = table[field].kind
        if type(value) is not kind.toml:  # not isinstance: a bool is an int to Python
            shown = "" if kind.is_secret else f", not {value!r}"
            errors.add(where, f"{key} must be {_TOML_NAMES[kind.toml]}{shown}", field)
        else:
            given.append(OptionValue(f"{where}: {key}", field, str(value)))
    for key in paths.HOST_KEYS:
        if (field := key.replace("-", "_")) in table and field not in errors.fields:
            try:
                if shared := paths.host_directory(key, paths.values_of(document, key)):
                    given.append(OptionValue(f"{path}: {key}", field, str(shared)))
            except UsageError as error:
                errors.add(str(path), str(error), field)
    return given, devices


def _read_devices(path: Path, tables: object, errors: OptionErrors) -> tuple[FenceDevice, ...]:
    if not isinstance(tables, list):
        errors.add(str(path), "write [[fence]], with double brackets, before each fence device", "fence_command")
        return ()
    devices = []
    for number, table in enumerate(tables, 1):
        try:
            devices.append(fence_tables.parse_device(table))
        except BadValueError as error:
            errors.add(f"{path}: [[fence]] number {number}", str(error), "fence_command")
    return tuple(devices)


_TOML_NAMES = {str: "a string in quotes", int: "an integer", bool: "true or false"}


def _location(path: Path, text: str, table: str, key: str) -> str:
    """Return FILE:LINE of a key, or of its table's header if `key` is empty. (tomllib keeps no positions.)"""
    head = re.compile(r"""\s*\[+\s*["']?([\w-]+)["']?\s*\]""")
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
