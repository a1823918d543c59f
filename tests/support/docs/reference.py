"""Generates docs/reference/commands.md and the example configuration from the code."""

from __future__ import annotations

import inspect
import re
import textwrap
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from itertools import groupby

from prometheus_client import Metric

from checkpointd.admin.status import SCHEMA, Status
from checkpointd.cli import history as history_command
from checkpointd.cli.main import exit_codes
from checkpointd.cluster import summary
from checkpointd.cluster.agent.metrics import AgentMetrics
from checkpointd.daemon import options
from checkpointd.daemon.config import AgentOptions, CommonOptions, DaemonOptions, PrimaryOptions, SecondaryOptions
from checkpointd.daemon.drill import DrillResult
from checkpointd.daemon.failure import Failure
from checkpointd.daemon.history import Command, StateChange
from checkpointd.daemon.metrics import Metrics, PrimaryMetrics, SecondaryMetrics
from checkpointd.daemon.options import Setting
from checkpointd.daemon.stable_metrics import STABLE_METRICS
from checkpointd.primary.machine import PrimaryState
from checkpointd.secondary.machine import SecondaryState
from checkpointd.util.problem import Problem
from tests.support.docs.command_line import arguments_of, commands, full_parser

UUID = "2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11"

WIDTH = 100  # columns of prose
SHARED_FROM = 3  # commands with the same argument; for fewer, repeating it is easier to read

Argument = tuple[str, str]  # its syntax, such as "--timeout TIME", and its help

HEAD = """\
# Command reference

This page is generated from the code by `deploy/docs`. For procedures, see the
[operations guide](../guide/operations.md).

Wherever a command takes `GUEST`, it accepts the guest's name or UUID. The domain ID also works for
a guest that has a domain on this host. A name that matches several guests is an error.
"""

OPTIONS = """\
Each option can be set on the command line (`--log-level=debug`), in the environment
(`CHECKPOINTD_LOG_LEVEL=debug`), or in the configuration file (`log-level = "debug"` in the daemon's
table). A flag overrides the environment, which overrides the file. Options marked *advanced* are
not listed in `--help`. A running daemon applies a
[change](../guide/operations.md#change-options) of those that are *reloadable*. Any other change
needs a restart of the daemon.

Every command reads `/etc/checkpointd.toml` if it exists. `--config` or `CHECKPOINTD_CONFIG` selects
another file, or none with `/dev/null`. `check` uses the table `[primary]`, and has flags for the
options that affect its result. `state-dir` and `run-dir` apply to the entire host: a value in any
table is used by all daemons and commands, and by the hotplug scripts. While the file is
[invalid](../guide/operations.md#an-invalid-file), its last valid copy is used.

Each `[[fence]]` table describes one [fence device](../guide/pair.md#2-set-up-fencing) for both
daemons: `host` is the peer's IP address, `agent` a fence agent, and `options` its options file or a
list of them.

Durations require a unit (`500us`, `100ms`, `1m30s`), and so do sizes (`64KiB`, `256MiB`).
"""

COMMANDS = """\
`checkpointd COMMAND --help` explains what a command does. The *shared* arguments are described
here once. Each command's section names those that it accepts, and describes its other arguments.
"""

METRICS = """\
These are the [stable](compatibility.md#status-and-metrics) metrics. The daemons export further,
diagnostic ones, and describe them in the `# HELP` lines of `/metrics`.

Every series has the label `role`. A guest's series also have `domain` (its name) and `uuid`.
Further labels follow the name in braces. Every daemon also exports the standard `process_*` metrics.
"""

STATUS = f"""\
`checkpointd status --json` prints one object, currently with schema {SCHEMA}. The schema increases when a
field below is removed or changes its meaning; new fields can be added at any time. Durations are in
nanoseconds and end in `_ns`. Points in time are Unix times in seconds. A field is null if its value
is unknown or does not apply. The content of a [diagnostic](compatibility.md#status-and-metrics)
field can change in any release.

Every reason and error is a *problem* object. Scripts should test its `code`, because the
texts may change.

The format is the same for a pair and a cluster. Most scripts need only `protected` and `guests`.
"""

STATUS_TABLES: dict[str, type] = {
    "Top-level object": Status,
    "Problem": Problem,
    "`etcd`": summary.EtcdSummary,
    "Entry of `hosts`": summary.HostSummary,
    "Entry of `guests`": summary.GuestSummary,
    "`learner` of a guest": summary.LearnerSummary,
    "`last_failure` of a guest": Failure,
}


def described_fields(cls: type) -> Iterator[tuple[str, str]]:
    """Yield the name and the trailing comment of each field that a dataclass declares itself."""
    comments = dict(re.findall(r"^    (\w+): .*?  # (.*)$", inspect.getsource(cls), re.MULTILINE))
    for name in inspect.get_annotations(cls):
        if name not in comments:
            raise SystemExit(f"{cls.__name__}.{name} needs a comment on its line: it is its text in the reference.")
        yield f"`{name}`", comments[name]


def page() -> str:
    daemon, both = set(DaemonOptions.__dataclass_fields__), set(CommonOptions.__dataclass_fields__)
    parts = [HEAD, "## Daemon options\n", OPTIONS]
    parts += ["### Every daemon\n", option_table(PrimaryOptions, daemon)]
    parts += ["### Primary and secondary\n", option_table(PrimaryOptions, both - daemon)]
    for cls in (PrimaryOptions, SecondaryOptions, AgentOptions):
        parts += [f"### {cls.role.capitalize()}\n", option_table(cls, set(options.rows(cls)) - both)]
    parts += ["## Other commands\n", COMMANDS, *other_commands()]
    codes = {**{str(code): text for code, text in exit_codes().items()}, "128+n": "Terminated by signal n."}
    parts += ["## Exit codes\n", table(("Code", "Meaning"), codes.items())]
    parts += ["## Metrics\n", METRICS, *metrics()]
    parts += ["## Status JSON\n", STATUS]
    for title, record in STATUS_TABLES.items():
        parts += [f"### {title}\n", table(("Field", "Meaning"), described_fields(record))]
    text = (
        f"`checkpointd history --json` prints `schema` ({history_command.SCHEMA}) and a list of `events`. In a "
        "cluster, each event also has the `host` that recorded it, and `missing_hosts` lists those that did not reply."
    )
    parts += ["## History JSON\n", textwrap.fill(text, WIDTH) + "\n"]
    parts.append(table(("Field", "Meaning"), (row for row in described_fields(StateChange) if row[0] != "`recorded`")))
    parts += ["The field `command` has these members:\n", table(("Field", "Meaning"), described_fields(Command))]
    parts += ["## Drill JSON\n", "`checkpointd drill --json` adds the field `drill`, which has these members:\n"]
    parts.append(table(("Field", "Meaning"), described_fields(DrillResult)))
    return "\n".join(parts)


def option_table(cls: type[options.Options], names: set[str]) -> str:
    rows = options.rows(cls).items()
    heads = ("Option", "Values", "Default", "Reloadable", "Description")
    return table(heads, (option(*row) for row in rows if row[0] in names))


def option(name: str, setting: Setting) -> tuple[str, ...]:
    kind = setting.kind
    choices = kind.metavar.split("|")
    values = ", ".join([kind.bounds, *choices[1:]] if kind.bounds else choices)
    return (
        f"`{options.argument_of(name)}`",
        values,
        setting.default,
        ("primary only" if name in CommonOptions.__dataclass_fields__ else "yes") if setting.reloadable else "no",
        setting.help + (" (*advanced*)" if setting.advanced else ""),
    )


def other_commands() -> Iterator[str]:
    """Yield the list of shared arguments, and a section for each command that has any beyond a daemon's options."""
    arguments = command_arguments()
    shared = shared_arguments(arguments.values())
    yield argument_list(shared)
    primary = {options.argument_of(name): setting.help for name, setting in options.rows(PrimaryOptions).items()}
    for accepted, same in groupby(arguments, key=arguments.__getitem__):  # such as `disk assign` and `disk unassign`
        common = [each for each in accepted if each in shared]
        tuning = [each for each in accepted if flag(each) in primary and each[1].startswith(primary[flag(each)])]
        yield f"### {', '.join(f'`{name}`' for name in same)}\n"
        for title, listed in (("Shared arguments", common), ("As for the [primary](#primary)", tuning)):
            if listed:
                yield f"{title}: {', '.join(f'`{flag(each)}`' for each in listed)}.\n"
        if own := [each for each in accepted if each not in common + tuning]:
            yield argument_list(own)


def command_arguments() -> dict[str, tuple[Argument, ...]]:
    """Return the arguments of each command that has any, without --help and the daemons' own options."""
    daemon_options = (PrimaryOptions, SecondaryOptions, AgentOptions)
    known = {options.argument_of(name) for cls in daemon_options for name in options.rows(cls)}
    found = {}
    for name, command in commands(full_parser()):
        omitted = {"-h,", *(known if name in ("primary", "secondary", "agent", "check") else ())}
        if accepted := tuple(each for each in arguments_of(command) if flag(each) not in omitted):
            found[name] = accepted
    return found


def shared_arguments(of_commands: Iterable[tuple[Argument, ...]]) -> list[Argument]:
    """Return the frequent arguments, with one meaning for each flag: the most frequent one."""
    shared: dict[str, Argument] = {}
    for argument, count in Counter(each for accepted in of_commands for each in accepted).most_common():
        if count >= SHARED_FROM:
            shared.setdefault(flag(argument), argument)
    return list(shared.values())


def flag(argument: Argument) -> str:
    return argument[0].split()[0]


def argument_list(arguments: Iterable[Argument]) -> str:
    return "".join(f"- `{syntax}`: {text}\n" for syntax, text in arguments)


def example() -> str:
    """Return a configuration file with every option and its default, commented out."""
    lines = [
        "# Example for /etc/checkpointd.toml. Each option has its default, or a placeholder in capitals.",
        "# Generated by `deploy/docs`.",
        "",
        "# One table for each device that can power off a peer host. The devices of a host are tried in order.",
        "#[[fence]]",
        "# the peer's IP address on the replication link",
        '#host = "ADDRESS"',
        "# a fence agent, such as fence_ipmilan",
        '#agent = "PROGRAM"',
        "# file with the agent's options as name=value lines, mode 600; or a list, with one for each power supply",
        '#options = "PATH"',
    ]
    for cls in (PrimaryOptions, SecondaryOptions, AgentOptions):
        lines += ["", f"[{cls.role}]"]
        for name, setting in options.rows(cls).items():
            if name not in ("guest", "domid", "uuid", "config"):  # these belong on the command line
                text = textwrap.wrap(setting.help, 116, break_on_hyphens=False)
                lines += [*(f"# {line}" for line in text), f"#{options.name_of(name)} = {toml(name, setting)}"]
    return "\n".join(lines) + "\n"


def toml(name: str, setting: Setting) -> str:
    if setting.kind.toml is bool:
        return "true" if setting.default == "yes" else "false"
    placeholder = name.upper() if "|" in setting.kind.metavar else setting.kind.metavar
    return setting.default if setting.kind.toml is int else f'"{setting.default or placeholder}"'


def metrics() -> Iterator[str]:
    """Yield a table for each set of roles, with the stable metrics that exactly those export."""
    secondary = SecondaryMetrics([*SecondaryState])
    secondary.domain(UUID)
    roles: dict[str, Metrics] = {
        "primary": PrimaryMetrics("web", UUID, [*PrimaryState]),
        "secondary": secondary,
        "agent": AgentMetrics(),
    }
    exporters = defaultdict(list)
    for role, made in roles.items():
        for family in made.registry.collect():
            if family.name.removeprefix("checkpointd_").removesuffix("_info") in STABLE_METRICS:
                exporters[metric(family)].append(role)
    for group in sorted(dict.fromkeys(map(tuple, exporters.values())), key=len, reverse=True):
        title = "every daemon" if len(group) == len(roles) else " and ".join(f"the {role}" for role in group)
        rows = (row for row, exported_by in exporters.items() if tuple(exported_by) == group)
        yield f"### Metrics of {title}\n\n{table(('Metric', 'Type', 'Description'), rows)}"


def metric(family: Metric) -> tuple[str, ...]:
    # Prometheus itself has neither an info nor a stateset type.
    end, kind = {"counter": ("_total", "counter"), "info": ("_info", "gauge"), "stateset": ("", "gauge")}.get(
        family.type, ("", family.type)
    )
    labels = {label for sample in family.samples for label in sample.labels} - {"role", "domain", "uuid", "le"}
    braces = "{" + ",".join(sorted(labels)) + "}" if labels else ""
    return f"`{family.name}{end}{braces}`", kind, family.documentation


def table(heads: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    lines = [heads, ("---",) * len(heads), *rows]
    return "".join(f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in line)} |\n" for line in lines)
