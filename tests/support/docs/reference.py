"""Writes docs/reference/commands.md from the code: options, commands, metrics, exit codes, and the JSON that programs
read.
"""

from __future__ import annotations

import ast
import textwrap
from collections.abc import Iterable, Iterator
from dataclasses import fields

from prometheus_client import Metric

from checkpointd.cli import history as history_command
from checkpointd.cli import status as status_command
from checkpointd.cli.main import exit_codes
from checkpointd.daemon import options as settings
from checkpointd.daemon.config import CommonOptions, DaemonOptions, ExporterOptions, PrimaryOptions, SecondaryOptions
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.metrics import ExporterMetrics, Metrics, PrimaryMetrics, SecondaryMetrics
from checkpointd.daemon.options import Setting
from checkpointd.primary.machine import PrimaryState
from checkpointd.secondary.machine import SecondaryState
from tests.support import ROOT
from tests.support.docs.command_line import commands, full_parser, options

UUID = "2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11"

HEAD = """\
# Reference

Made from the code by `deploy/docs`. [Daily work](../guide/operations.md) says when to use what.
"""

OPTIONS = """\
Each option may stand on the command line (`--log-level=debug`), in the environment (`CHECKPOINTD_LOG_LEVEL=debug`),
or in the configuration file (`log-level = "debug"` in the table of its daemon). A flag wins over the environment, and
the environment over the file. **Options without dashes** are no flags: few people need them.

Every command reads `/etc/checkpointd.toml` if it exists. `--config` or `CHECKPOINTD_CONFIG` names another file, and
`/dev/null` none. `check` uses the table `[primary]`. `state-dir` and `run-dir` belong to the host: a value in any table
applies to all daemons and commands, and to the hotplug script.

Times need a unit (`500us`, `100ms`, `1m30s`), and so do sizes (`64KiB`, `256MiB`). Options are read when a daemon
starts.
"""

METRICS = """\
Each series has the label `role`. Those of a guest also have `domain`, its name, and `uuid`. Further labels are in the
table. Every daemon has the metrics of its process (`process_...`), too.
"""

JSON = """\
`schema` grows when a field changes its meaning or goes. New fields may come without that. Times end in `_ns`
(nanoseconds) or are seconds since 1970. A field is null where its value is not known or means nothing.
"""

# What the fields of `status --json` mean. The keys have to be those that the code has: fields_of() reads them there.
STATUS = {
    "schema": "the version of this format",
    "daemons": "the daemons that run on this host",
    "held": "guests whose users get no answers, because their engine has ended and left the output shut",
    "blocked": "guests that have a split brain, or may not boot on this host, with the reason in `code` and `why`",
}
DAEMON = {
    "role": "`primary` or `secondary`",
    "id": "tells daemons of one role apart: the guest's number, or the control port",
    "pid": "the process",
    "start_time": "when the process was started, in ticks of the kernel since this host was booted",
    "domid": "the guest's number; null for a secondary",
    "http": "where the daemon serves its metrics",
    "control_socket": "the socket by which commands ask the daemon",
    "trouble": "why the daemon does not answer, or null",
    "unsafe": "the options and circumstances that make it unsafe",
    "domains": "its guests: one of a primary, any number of a secondary",
}
BOTH = {
    "uuid": "names the guest for good",
    "domain": "the guest's name",
    "domid": "the guest's number on its own host",
    "state": "the state of its protection: `checkpointd runbook STATE` says what to do about it",
    "since": "since when it is in that state",
    "reason": "why it is in that state",
    "reason_code": "the stable code of `reason`",
    "not_ready": "why the guest is not protected, or could not go on here; empty if all is well",
    "peer": "the other side",
    "term": "grows with each takeover, and names who may run the guest",
    "acked_epoch": "the last epoch that the secondary has acknowledged",
    "committed_epoch": "the epoch that the replica is",
    "epoch_age_ns": "the age of the last epoch that the secondary has: what a failover would lose of the guest's work",
    "interval_ns": "the interval between two epochs; with `--on-demand` the longest one at this moment",
    "ram_pages": "the guest's memory, in pages of 4 KiB",
    "confirmable": "true if `standalone --force` (primary) or `failover --force` (secondary) would take effect",
    "disks": "the guest's disks, see below; null if none is a part of its epochs",
}
PRIMARY = {
    "hypervisor": "`xen` or `embedded`",
    "epoch": "the last epoch that was begun",
    "in_flight": "how many parts of epochs are on their way",
    "early_epochs": "how many epochs did not wait for the interval, by reason",
    "output_waiting_ns": "for how long the guest's users have been waiting for an answer that is held back",
    "pause_p50_ns": "how long the guest stands still for an epoch, at the median",
    "pause_p99_ns": "the same for 99 of 100 epochs",
    "dirty_pages": "how many pages the guest had changed in the last epoch",
    "copied_pages": "how far the first copy of the guest's memory is",
    "mapped_bytes": "how much of the guest's memory the engine keeps mapped",
    "output_buffered_packets": "how many packets of the guest are held",
    "output_buffered_bytes": "how much that is",
    "output_limit_bytes": "how much may be held (`output-buffer`)",
    "output_repairs": "how often the engine has restored a filter or tap that another program had removed or changed",
    "output_dropped": "how many packets were dropped because that buffer was full",
    "output_dropped_of": "the same for each of the guest's interfaces",
    "output_dropped_age_ns": "how long ago the last one was seen",
    "output_buffering": "whether the guest's output is held until it is acknowledged",
    "sent_bytes": "how much of epochs was sent",
    "staged_bytes": "how much that was before it was made smaller",
    "on_peer_loss": "`--on-peer-loss`",
    "secondary_volumes": "bytes of the secondary's volume for each disk; empty while it has none open",
    "standby_fence": "the program of `--peer-fence-command`",
    "secondary": "`--secondary`",
}
STANDBY = {
    "session": "names the primary's session",
    "uncommitted": "how many acknowledged epochs are not in the replica yet",
    "silent_ns": "for how long the primary has been silent",
    "stalls": "how often this process itself stood still, so that it could not tell whether the primary was silent",
    "replica_bytes": "how much memory or disk the replica takes",
    "unverified": "a list of what a failover needs here and cannot be tested in advance",
    "no_fence": "why a fence would fail",
    "suspect": "why the replica may be wrong; null if there is no such reason",
    "host_dir": "the directory with the guest's ownership record and disk journal",
    "alarm": "the last alarm of this guest",
    "warm": "whether the guest's domain is kept ready, so that a failover takes no time for that",
}
DISKS_HERE = {
    "bytes": "the size of all disks",
    "to_copy_bytes": "how much is still to be copied",
    "copied_per_s": "how fast they are copied, in bytes a second: over the last 10 to 20 s",
    "copy_rate": "the most that a copy may take in a second (`resync-rate`)",
    "to_copy_ns": "how long that will take",
    "sent_bytes": "how much of the disks was sent since the primary's start",
    "scrub": "in MiB, since its start: how much of the disks was `compared` in this turn, how much of them "
    "had `differences` and was sent again, and what of that is `damaged` once more or `unreadable`; null before that",
}
DISKS_THERE = {
    "state": "`consistent`, `inconsistent`, `in-use` by a guest, or `unknown`",
    "epoch": "the epoch that is on stable storage",
    "time": "when that epoch came",
    "bytes": "the size of all disks",
    "copied_bytes": "how much of them was copied, while a copy is under way",
    "journal_used": "how full the journal is; 1: full",
    "undo_log": "whether a copy can be rolled back: `active`, `overflowed`, or `none` (no copy, or the first one)",
    "undo_log_bytes": "the size of the undo log",
}
HISTORY = {
    "role": "which side tells it: `primary` or `secondary`",
    "guest": "the guest's name",
    "uuid": "names the guest for good",
    "before": "the state before",
    "state": "the state since then",
    "reason": "why it has changed",
    "time": "when it has changed",
}

# Where the code makes the objects of these tables: a file, and the function in it that has the keys.
SOURCES: list[tuple[dict[str, str], list[tuple[str, str]]]] = [
    (STATUS, [("checkpointd/cli/status.py", "_show")]),
    (
        BOTH | PRIMARY | {"role": "", "unsafe": ""},
        [
            ("primary/service.py", "PrimaryService.status"),
            ("primary/stats.py", "about"),
            ("primary/stats.py", "Pauses.status"),
            ("primary/stats.py", "Figures.status"),
            ("primary/stats.py", "Figures._held"),
        ],
    ),
    (
        BOTH | STANDBY,
        [("secondary/guest/driver.py", "GuestDriver.status"), ("secondary/guest/status.py", "GuestReporter.status")],
    ),
    (DISKS_HERE, [("primary/stats.py", "DiskCopy.status")]),
    (DISKS_THERE, [("secondary/disk/replica.py", "GuestDisks.status")]),
]


def fields_of(path: str, function: str) -> set[str]:
    """Return the keys of the objects that a function makes."""
    found: ast.AST = ast.parse((ROOT / path).read_text(encoding="utf-8"))
    for name in function.split("."):
        found = next(node for node in ast.walk(found) if getattr(node, "name", "") == name)
    keys = (key for node in ast.walk(found) if isinstance(node, ast.Dict) for key in node.keys)
    return {key.value for key in keys if isinstance(key, ast.Constant) and isinstance(key.value, str)}


def undescribed() -> list[str]:
    """Name the fields that the code has and the tables above have not, or the other way round."""
    wrong = set(HISTORY) ^ {field.name for field in fields(StateChange)} - {"news"}
    for table, places in SOURCES:
        wrong |= set(table) ^ set().union(*(fields_of(*place) for place in places))
    return sorted(wrong)


# -------------------------------------------------------------------- the page


def page() -> str:
    if wrong := undescribed():
        raise SystemExit(f"a table in {__file__} does not fit the code: {', '.join(wrong)}")
    daemon, both = set(DaemonOptions.__dataclass_fields__), set(CommonOptions.__dataclass_fields__)
    parts = [HEAD, "## Options of the daemons\n", OPTIONS]
    parts += ["### Every daemon\n", option_table(PrimaryOptions, daemon)]
    parts += ["### Primary and secondary\n", option_table(PrimaryOptions, both - daemon)]
    for cls in (PrimaryOptions, SecondaryOptions, ExporterOptions):
        parts += [f"### {cls.role.capitalize()}\n", option_table(cls, set(settings.rows(cls)) - both)]
    parts += ["## Other commands\n", *other_commands()]
    codes = {**{str(code): text for code, text in exit_codes().items()}, "128+n": "Ended by signal n."}
    parts += ["## Exit codes\n", table(("code", ""), codes.items())]
    parts += ["## Metrics\n", METRICS, *metrics()]
    parts += ["## JSON of status\n", f"`checkpointd status --json`, schema {status_command.SCHEMA}. {JSON}"]
    for head, described in (
        ("the object", STATUS),
        ("a daemon", DAEMON),
        ("a guest, on both sides", BOTH),
        ("a guest, on its own host", PRIMARY),
        ("a guest, on its standby", STANDBY),
        ("`disks`, on the guest's own host", DISKS_HERE),
        ("`disks`, on the standby", DISKS_THERE),
    ):
        parts.append(table((head, ""), coded(described)))
    parts += ["## JSON of history\n", f"`checkpointd history --json`, schema {history_command.SCHEMA}: `events`.\n"]
    parts.append(table(("an event", ""), coded(HISTORY)))
    return "\n".join(parts)


def option_table(cls: type[settings.Options], names: set[str]) -> str:
    rows = settings.rows(cls).items()
    return table(("option", "values", "default", ""), (option(*row) for row in rows if row[0] in names))


def option(name: str, setting: Setting) -> tuple[str, ...]:
    called, kind = settings.name_of(name), setting.kind
    choices = kind.metavar.split("|")
    values = ", ".join([kind.bounds, *choices[1:]] if kind.bounds else choices)
    return f"`--{called}`", values, setting.default, setting.help


def other_commands() -> Iterator[str]:
    """Yield a table for each command that has options, except those of the daemons."""
    known = {f"--{settings.name_of(name)}" for cls in (PrimaryOptions, SecondaryOptions) for name in settings.rows(cls)}
    for name, command in commands(full_parser()):
        of_a_daemon = name in ("primary", "secondary", "exporter", "check")
        rows = [
            (f"`{written}`", text)
            for written, text in options(command)
            if not written.startswith("-h") and not (of_a_daemon and written.split()[0] in known)
        ]
        if rows:
            yield table((f"`checkpointd {name}`", ""), rows)


def example() -> str:
    """Return a configuration file that has each option with its default, as a comment."""
    lines = [
        "# Options of checkpointd's daemons, for /etc/checkpointd.toml: each with its default, or in capitals what it",
        "# takes. Made from the code by `deploy/docs`.",
    ]
    for cls in (PrimaryOptions, SecondaryOptions, ExporterOptions):
        lines += ["", f"[{cls.role}]"]
        for name, setting in settings.rows(cls).items():
            if name not in ("domid", "uuid", "config"):  # they belong to one guest, or on the command line
                text = textwrap.wrap(setting.help, 116, break_on_hyphens=False)
                lines += [*(f"# {line}" for line in text), f"#{settings.name_of(name)} = {toml(setting)}"]
    return "\n".join(lines) + "\n"


def toml(setting: Setting) -> str:
    if setting.kind.toml is bool:
        return "true" if setting.default == "yes" else "false"
    return setting.default if setting.kind.toml is int else f'"{setting.default or setting.kind.metavar}"'


def metrics() -> Iterator[str]:
    secondary = SecondaryMetrics([*SecondaryState])
    secondary.domain(UUID)
    daemons: dict[str, Metrics] = {
        "of a primary": PrimaryMetrics("web", UUID, [*PrimaryState]),
        "of a secondary": secondary,
        "of the exporter": ExporterMetrics(),
    }
    for whose, made in daemons.items():
        families = (family for family in made.registry.collect() if family.name.startswith("checkpointd_"))
        yield table((whose, "type", "labels", ""), map(metric, families))


def metric(family: Metric) -> tuple[str, ...]:
    # Prometheus itself has neither of the last two types.
    end, kind = {"counter": ("_total", "counter"), "info": ("_info", "gauge"), "stateset": ("", "gauge")}.get(
        family.type, ("", family.type)
    )
    labels = {label for sample in family.samples for label in sample.labels} - {"role", "domain", "uuid", "le"}
    return f"`{family.name}{end}`", kind, ", ".join(f"`{label}`" for label in sorted(labels)), family.documentation


def coded(described: dict[str, str]) -> Iterator[tuple[str, str]]:
    return ((f"`{name}`", text) for name, text in described.items())


def table(heads: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    lines = [heads, ("---",) * len(heads), *rows]
    return "".join(f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in line)} |\n" for line in lines)
