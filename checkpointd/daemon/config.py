"""The options of each daemon: one table for each role, which checkpointd.daemon.options reads.

Durations are integer nanoseconds, sizes integer bytes. Bounds keep a typing error (``5s`` for ``5ms``) from becoming an
outage; not every value between them is wise.
"""
# setting() makes a dataclasses.field, which ruff cannot see:
# ruff: noqa: RUF009

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, ClassVar

from checkpointd.daemon import paths
from checkpointd.daemon.options import (
    ListenAddress,
    SecondaryAddress,
    address,
    choice,
    command,
    directory,
    duration,
    duration_or_auto,
    endpoint,
    host,
    integer,
    name_of,
    percentage,
    rows,
    setting,
    size,
    switch,
    text_value,
    uuid_value,
)

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

CONTROL_PORT = 10946
BULK_PORT = 10947
EXPORTER_PORT = 10948
SECONDARY_METRICS_PORT = 10949
PRIMARY_METRICS_BASE = 11000  # + domid: a port that stays, so that a scrape's instance label stays
LAST_DOMID = 0x7FEF  # DOMID_FIRST_RESERVED - 1 (xen/include/public/xen.h)

# A peer counts as lost when so many heartbeats in a row are missing. A single one may only be late.
HEARTBEATS_MISSED = 3
# A peer does not count as lost before it was silent for so many round trips. To send a lost packet again takes one,
# and two more if it is lost twice.
ROUND_TRIPS_LOST = 3

NAMESPACE = text_value(
    "NAME", r"[A-Za-z0-9][A-Za-z0-9._-]{0,31}", "a name of at most 32 letters, digits, '.', '_' or '-'"
)
_HERE = "127.0.0.1"  # the host of the secondary if no option names one


@dataclass(frozen=True, slots=True, kw_only=True)
class DaemonOptions:
    """Options that every daemon has."""

    run_dir: Path = setting(
        directory(), paths.default_run_dir, "directory of sockets, and of the list of running daemons"
    )
    log_level: str = setting(
        choice("debug", "info", "warning", "error"), "info", "least severe messages that are logged to stderr"
    )
    log_format: str = setting(choice("text", "json"), "text", "log lines for people (text) or for programs (json)")
    config: Path | None = setting(
        directory(),
        "",
        "TOML file with options, in the tables [primary], [secondary] and [exporter]; by default "
        "/etc/checkpointd.toml, if it exists",
    )

    @classmethod
    def names_of_all_roles(cls) -> set[str]:
        roles = (PrimaryOptions, SecondaryOptions, ExporterOptions)
        return {name for role in roles for name in rows(role)}


@dataclass(frozen=True, slots=True, kw_only=True)
class ExporterOptions(DaemonOptions):
    """Options of the process that serves the metrics of a whole host."""

    role: ClassVar[str] = "exporter"
    first: ClassVar[tuple[str, ...]] = ("metrics", "config")

    metrics: ListenAddress = setting(address(auto=False), f"127.0.0.1:{EXPORTER_PORT}", "address and port of /metrics")

    def contradictions(self) -> Iterator[tuple[tuple[str, ...], str]]:
        yield from ()


@dataclass(frozen=True, slots=True, kw_only=True)
class CommonOptions(DaemonOptions):
    """Options that the primary and the secondary share."""

    hypervisor: str = setting(
        choice("auto", "embedded", "xen"), "auto", "whose guests; auto: Xen's on a Xen host, embedded ones elsewhere"
    )
    unsafe_untested_xen: bool = setting(switch(), "no", "run on a version of Xen on which this release was not tested")
    no_metrics: bool = setting(switch(), "no", "serve neither metrics nor health probes by HTTP")
    state_dir: Path = setting(
        directory(),
        paths.default_state_dir,
        "directory of keys, and of records who may run each guest; must survive a reboot",
    )

    @property
    def unsafe(self) -> list[str]:
        """The flags of all unsafe options that are on; status shows them as long as the daemon lives."""
        names = (name for name in self.__dataclass_fields__ if name.startswith("unsafe_"))
        return [f"--{name_of(name)}" for name in names if getattr(self, name)]


@dataclass(frozen=True, slots=True, kw_only=True)
class PrimaryOptions(CommonOptions):
    """The engine's options: one process protects one domain."""

    role: ClassVar[str] = "primary"
    first: ClassVar[tuple[str, ...]] = (
        "domid",
        "uuid",
        "secondary",
        "interval",
        "on_peer_loss",
        "max_output_delay",
        "peer_fence_command",
        "unsafe_disk",
        "unsafe_output",
        "metrics",
        "config",
    )

    domid: int | None = setting(integer(0, LAST_DOMID, "DOMID"), "", "protect the guest with this domain id")
    uuid: str | None = setting(
        uuid_value(), "", "protect the guest with this UUID, which a reboot of the guest or its host does not change"
    )
    namespace: str = setting(
        NAMESPACE, "primary", "group of embedded guests to look in, as `checkpointd guest --namespace` names it"
    )
    secondary: SecondaryAddress = setting(
        endpoint(CONTROL_PORT, BULK_PORT), _HERE, "host of the secondary, with the replica"
    )
    interval: int | None = setting(
        duration_or_auto("5ms", "10s"),
        "100ms",
        "time from the start of an epoch to the next; auto: chosen to meet --max-overhead or --added-latency",
    )
    on_demand: bool = setting(
        switch(),
        "no",
        "start an epoch as soon as the guest has sent something, so that its answers leave within milliseconds: on "
        "average at most one epoch in --interval, and at least one in --max-interval",
    )
    max_interval: int = setting(
        duration("5ms", "10s"), "1s", "with --on-demand: longest time from the start of an epoch to the next"
    )
    max_overhead: float | None = setting(
        percentage(0.1, 50),
        "",
        "with --interval auto or --on-demand: most of the guest's time that epochs may stop it for",
    )
    added_latency: int | None = setting(
        duration("5ms", "10s"), "", "with --interval auto: how long the guest's answers may be held, on average"
    )
    heartbeat: int = setting(
        duration("5ms", "10s"), "50ms", "how often the primary tells the secondary that it lives", advanced=True
    )
    ack_timeout: int = setting(
        duration("100ms", "1h"),
        "10s",
        "an epoch that is not acknowledged for so long raises an alarm, and the secondary counts as lost",
        advanced=True,
    )
    peer_timeout: int = setting(duration("100ms", "1h"), "1s", "a secondary that is silent for so long counts as lost")
    on_peer_loss: str = setting(
        choice("block", "continue"),
        "block",
        "while the secondary is lost: hold the guest's output until one is back, or let the guest run unprotected "
        "once the lost secondary can certainly not start it",
    )
    max_output_delay: int = setting(
        duration("0s", "1h"),
        "5s",
        "how long the guest's answers may wait while the secondary is heard. After that it drops its replica, the "
        "answers leave, and the guest is unprotected until it is copied again. At least 3 intervals; 0s: no limit",
    )
    peer_fence_command: tuple[str, ...] | None = setting(
        command(),
        "",
        "with --on-peer-loss continue: command that switches off the host of a silent secondary, so that users "
        "get answers again. Exit code 0 counts as proof. Environment and time limit are those of the secondary's "
        "--fence-command",
    )
    suspend_timeout: int = setting(
        duration("10ms", "10m"), "5s", "how long the guest may take to stop for an epoch", advanced=True
    )
    stall_timeout: int = setting(
        duration("1s", "24h"), "60s", "after so long without progress, end with an error; the guest runs on unprotected"
    )
    checkpoint_buffer: int = setting(
        size("1MiB", "64GiB"), "32MiB", "buffer for the pages of an epoch; larger for a guest that writes much"
    )
    checkpoint_buffers: int = setting(
        integer(2, 16), "2", "number of such buffers: one is filled while others are sent", advanced=True
    )
    mapping_budget: int | None = setting(
        size("2MiB", "1TiB"),
        "",
        "guest memory that stays mapped between epochs; by default all of it, and 1GiB in a PVH dom0, where mapped "
        "pages take as much of dom0's memory",
        advanced=True,
    )
    audit_pages: int = setting(
        integer(0, 1024),
        "16",
        "unchanged pages that each epoch compares with the replica, to find a change that was missed",
        advanced=True,
    )
    max_precopy_iterations: int = setting(
        integer(1, 10_000),
        "30",
        "how many times over a guest's memory is copied while it runs; protection of one that writes faster ends then",
        advanced=True,
    )
    compression: str = setting(
        choice("auto", "always", "off"),
        "auto",
        "send only what changed in a page, and compressed; auto: where that is faster than sending the page",
    )
    delta_cache: int = setting(
        size("1MiB", "1TiB"),
        "64MiB",
        "memory for pages as the secondary has them, against which changes are found; taken as it is needed",
        advanced=True,
    )
    output_buffer: int = setting(
        size("1MiB", "64GiB"),
        "64MiB",
        "memory for what a Xen guest sends, until its epoch is acknowledged; what does not fit is dropped. At 1 Gb/s "
        "and an interval of 100 ms 32 MiB are enough",
        advanced=True,
    )
    resync_rate: int | None = setting(
        size("1MiB", "64GiB"),
        "",
        "most that a copy of the guest's disks reads and sends in a second; by default as much as disks and link take. "
        "While the guest's users wait for the copy it does not count",
        advanced=True,
    )
    unsafe_disk: bool = setting(
        switch(),
        "no",
        "protect a guest with writable disks, which are not replicated: after a failover its FILE SYSTEMS AND "
        "DATABASES MAY BE LOST at the next boot",
    )
    unsafe_output: bool = setting(
        switch(),
        "no",
        "protect a Xen guest although what it sends by some of its network interfaces cannot be held: a failover TAKES "
        "BACK what others have seen there. The other interfaces are still held",
    )
    metrics: ListenAddress = setting(
        address(auto=True),
        "127.0.0.1:auto",
        f"address and port of /metrics, /livez and /readyz; auto: {PRIMARY_METRICS_BASE} + domain id",
    )

    def contradictions(self) -> Iterator[tuple[tuple[str, ...], str]]:
        if self.domid is None and self.uuid is None:
            yield ("domid",), "which guest? give its domid (or --uuid)"
        if self.domid is not None and self.uuid is not None:
            yield ("domid", "uuid"), "give one of the two"
        if self.peer_timeout < HEARTBEATS_MISSED * self.heartbeat:
            yield (
                ("peer_timeout", "heartbeat"),
                f"one late heartbeat is no loss: wait for the time of {HEARTBEATS_MISSED}",
            )
        goals = (self.max_overhead is not None) + (self.added_latency is not None)
        if self.interval is None and goals != 1:
            yield (
                ("interval", "max_overhead", "added_latency"),
                "auto needs one goal: give --max-overhead or --added-latency",
            )
        if self.interval is not None and self.added_latency is not None:
            yield ("interval", "added_latency"), "this goal goes with --interval auto only"
        if self.interval is not None and self.max_overhead is not None and not self.on_demand:
            yield ("interval", "max_overhead"), "this goal goes with --interval auto or --on-demand"
        if self.on_demand and self.interval is None:
            yield ("on_demand", "interval"), "give the least time between two epochs, not auto"
        if self.on_demand and self.interval is not None and self.max_interval < self.interval:
            yield ("max_interval", "interval"), "the longest time between two epochs is less than the shortest"
        if self.interval is not None and self.ack_timeout < self.interval:
            yield ("ack_timeout", "interval"), "the timeout must be at least one interval"
        if self.peer_fence_command is not None and self.on_peer_loss != "continue":
            yield (
                ("peer_fence_command", "on_peer_loss"),
                "the guest goes on without its secondary only with --on-peer-loss continue: give that as well",
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class SecondaryOptions(CommonOptions):
    """The standby's options: one process keeps the replicas of any number of domains."""

    role: ClassVar[str] = "secondary"
    first: ClassVar[tuple[str, ...]] = (
        "listen",
        "fence_command",
        "fence_check",
        "peer_timeout",
        "replica_storage",
        "replica_dir",
        "receive_buffer",
        "unsafe_no_fencing",
        "metrics",
        "config",
    )

    listen: str = setting(host(), "127.0.0.1", "address at which primaries reach this secondary")
    control_port: int = setting(
        integer(1, 65535, "PORT"), str(CONTROL_PORT), "TCP port for heartbeats and acknowledgements"
    )
    bulk_port: int = setting(integer(1, 65535, "PORT"), str(BULK_PORT), "TCP port for the pages of epochs")
    namespace: str = setting(NAMESPACE, "secondary", "group that embedded guests belong to once they run here")
    peer_timeout: int = setting(
        duration("100ms", "1h"),
        "1s",
        "take a guest over after so long without a word from its primary; on a slow link at least three round trips",
    )
    engine_restart_timeout: int = setting(
        duration("0s", "1h"),
        "15s",  # a stuck engine is ended by its watcher after 10 s, and then the guest goes on
        "where only the primary's process is lost and its guest stands still: wait so long for a new primary",
    )
    fence_timeout: int = setting(
        duration("100ms", "10m"), "5s", "how long stopping the old guest may take; if it fails, nothing is started here"
    )
    fence_command: tuple[str, ...] | None = setting(
        command(),
        "",
        "command that stops a guest on another host for certain, such as by switching that host off; exit code 0 is "
        "taken as proof. Its environment names the guest and the host: CHECKPOINTD_FENCE_UUID, _HOST, ...",
    )
    fence_check: tuple[str, ...] | None = setting(
        command(),
        "",
        "command that tries each minute whether the fence command would work, and stops nothing; an exit code other "
        "than 0 makes the guest `not ready`. Without one, a fence that is broken shows only when it is needed",
    )
    unsafe_no_fencing: bool = setting(
        switch(), "no", "take guests over without proof that the old ones are stopped: BOTH MAY RUN"
    )
    allow_guest_settings: tuple[str, ...] | None = setting(
        replace(command(), metavar="PATTERNS"),
        "",
        "settings of a Xen guest that make this host execute or write something as root, and that a primary may use: "
        "shell patterns separated by spaces, such as 'script=/opt/xen/* serial=file:/var/log/xen/*'",
    )
    promote_paused: bool = setting(
        switch(), "no", "leave a guest that was taken over paused, for an operator to start", advanced=True
    )
    replica_storage: str = setting(choice("memory", "disk"), "memory", "where replicas are kept")
    replica_dir: Path | None = setting(directory(), "", "with --replica-storage disk: the directory for replicas")
    keep_images: Path | None = setting(
        directory(),
        "",
        "directory that also gets each committed replica as a file, for `checkpointd stream`",
        advanced=True,
    )
    receive_buffer: int = setting(
        size("4MiB", "1TiB"), "512MiB", "memory for epochs that are arriving, for all guests together"
    )
    disk_journal: int = setting(
        size("1MiB", "64GiB"),
        "256MiB",
        "how much a guest may have written to its disks that is still not on its volumes here. Each guest with disks "
        "takes twice as much room in the state directory",
        advanced=True,
    )
    disk_undo_log: int = setting(
        size("1MiB", "1TiB"),
        "4GiB",
        "the largest size of a guest's undo log, which keeps the last consistent disks bootable during a resync. The "
        "log takes space in the state directory only during a resync, and only for sectors that change",
        advanced=True,
    )
    metrics: ListenAddress = setting(
        address(auto=False), f"127.0.0.1:{SECONDARY_METRICS_PORT}", "address and port of /metrics, /livez and /readyz"
    )

    def contradictions(self) -> Iterator[tuple[tuple[str, ...], str]]:
        if self.control_port == self.bulk_port:
            yield ("control_port", "bulk_port"), "the two ports must differ"
        if self.fence_check is not None and self.fence_command is None:
            yield ("fence_check", "fence_command"), "the check tries a fence command: give that as well"
        if (self.replica_storage == "disk") != (self.replica_dir is not None):
            yield ("replica_storage", "replica_dir"), "--replica-storage disk and --replica-dir DIR go together"
