"""The options of each daemon: one dataclass per role, parsed by checkpointd.daemon.options.

Durations are integer nanoseconds, sizes integer bytes. The bounds catch typing errors (``5s`` for ``5ms``); not every
value within them is sensible.
"""
# setting() returns a dataclasses.field, which ruff cannot infer:
# ruff: noqa: RUF009

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import ClassVar

from checkpointd.daemon import paths
from checkpointd.daemon.options import (
    ListenAddress,
    SecondaryAddress,
    address,
    choice,
    command,
    directory,
    duration,
    endpoint,
    hosts,
    integer,
    name_of,
    percentage,
    rows,
    setting,
    size,
    storage_list,
    switch,
    text_value,
    unicast_address,
    uuid_value,
)
from checkpointd.util.fence_device import FenceDevice

CONTROL_PORT = 10946
BULK_PORT = 10947
AGENT_METRICS_PORT = 10948
SECONDARY_METRICS_PORT = 10949
AGENT_PORT = 10950
PRIMARY_METRICS_BASE = 11000  # + domid: a stable port keeps Prometheus's instance label stable
LAST_DOMID = 0x7FEF  # DOMID_FIRST_RESERVED - 1 (xen/include/public/xen.h)

# The peer timeout must cover at least this many heartbeats, because a single one may merely be late.
HEARTBEATS_MISSED = 3
# The peer timeout is at least this many round trips: one to retransmit a lost packet, two more if it is lost again.
ROUND_TRIPS_LOST = 3
CHECKPOINT_BUFFERS = 2  # arenas: one is filled while the other is sent
# ns, by --mode. A Remus failover loses up to this much of the guest's work. A secondary VM repeats that work.
DEFAULT_MAX_INTERVAL = {"remus": 1_000_000_000, "colo": 10_000_000_000, "disks": 1_000_000_000}
BASE_INTERVAL = 100_000_000  # ns; without --interval, the interval of a guest whose budget is spent
DEFAULT_MAX_OVERHEAD = 0.75  # of one CPU; the consecutive checkpoints of one busy guest cost about this much

NAMESPACE = text_value(
    "NAME", r"[A-Za-z0-9][A-Za-z0-9._-]{0,31}", "a name of at most 32 letters, digits, '.', '_' or '-'"
)
GUEST = text_value("GUEST", r"[^\0]+", "the name, domain ID or UUID of a guest")


@dataclass(frozen=True, slots=True, kw_only=True)
class DaemonOptions:
    """Options of every daemon."""

    run_dir: Path = setting(directory(), paths.default_run_dir, "directory for sockets and the list of running daemons")
    no_metrics: bool = setting(switch(), "no", "disable the HTTP server for metrics and health probes")
    state_dir: Path = setting(
        directory(), paths.default_state_dir, "directory for keys and ownership records; must survive a reboot"
    )
    log_level: str = setting(
        choice("debug", "info", "warning", "error"), "info", "minimum level logged to stderr", reloadable=True
    )
    config: Path | None = setting(
        directory(),
        "",
        "TOML file with the tables [primary], [secondary] and [agent]; by default /etc/checkpointd.toml, if present",
    )

    @classmethod
    def names_of_all_roles(cls) -> set[str]:
        roles = (PrimaryOptions, SecondaryOptions, AgentOptions)
        return {name for role in roles for name in rows(role)}


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentOptions(DaemonOptions):
    """Options of the agent itself. The daemons that it starts use the tables [primary] and [secondary] instead."""

    role: ClassVar[str] = "agent"

    metrics: ListenAddress = setting(
        address(auto=False), f"127.0.0.1:{AGENT_METRICS_PORT}", "address and port of /metrics"
    )
    event_hook: tuple[str, ...] | None = setting(
        command(),
        "",
        "command that is run for each event of this host's history, in order, such as a script that sends mail. It "
        "receives the event as JSON on its standard input, and in CHECKPOINTD_EVENT_TEXT, _ROLE, _STATE, _CODE and "
        "_GUEST",
    )
    timeout_factor: int = setting(
        integer(1, 100),
        "1",
        "multiplies the timeouts of the agent and of the cluster's commands, for very slow hosts. peer-timeout is "
        "not affected",
    )

    def contradictions(self) -> Iterator[tuple[tuple[str, ...], str]]:
        yield from ()


@dataclass(frozen=True, slots=True, kw_only=True)
class CommonOptions(DaemonOptions):
    """Options that the primary and the secondary share."""

    hypervisor: str = setting(
        choice("auto", "embedded", "xen"), "auto", "hypervisor backend; auto: xen on a Xen host, otherwise embedded"
    )
    unsafe_untested_xen: bool = setting(switch(), "no", "skip the self-test of a Xen release not tested in the lab")
    fence_command: tuple[str, ...] | None = setting(
        command(),
        "",
        "command that powers off a peer host that has no [[fence]] table in the configuration file; exit code 0 means "
        "fenced. The environment identifies the guest and the host: CHECKPOINTD_FENCE_UUID, _HOST, ...",
        reloadable=True,
    )
    fence_check: tuple[str, ...] | None = setting(
        command(),
        "",
        "with --fence-command: command that tests the fence device once a minute without fencing; a non-zero exit "
        "code marks the guest as not ready",
        reloadable=True,
    )
    fence_timeout: int = setting(
        duration("100ms", "10m"),
        "60s",  # as Pacemaker's stonith-timeout. Each call of ipmitool may take 20 s, and a power-off needs several
        "how long each fence device, or the fence command, may take to power off the peer's host",
        reloadable=True,
    )
    fence_devices: tuple[FenceDevice, ...] = ()  # the [[fence]] tables of the file; there is no flag

    @property
    def has_fence(self) -> bool:
        """Whether a fence is configured for any peer host."""
        return bool(self.fence_devices or self.fence_command)

    def _fence_contradictions(self) -> Iterator[tuple[tuple[str, ...], str]]:
        if self.fence_check is not None and self.fence_command is None:
            yield ("fence_check", "fence_command"), "--fence-check requires --fence-command"

    @property
    def unsafe(self) -> list[str]:
        """The flags of the enabled --unsafe-* options, each of which disables a safety guarantee."""
        names = (name for name in self.__dataclass_fields__ if name.startswith("unsafe_"))
        return [f"--{name_of(name)}" for name in names if getattr(self, name)]


@dataclass(frozen=True, slots=True, kw_only=True)
class PrimaryOptions(CommonOptions):
    """Options of the primary. One process protects one guest."""

    role: ClassVar[str] = "primary"

    guest: str | None = setting(GUEST, "", "the guest to protect: its name, domain ID or UUID")
    domid: int | None = setting(integer(0, LAST_DOMID, "DOMID"), "", "select the guest by domain ID")
    uuid: str | None = setting(uuid_value(), "", "select the guest by UUID, which is stable across reboots")
    namespace: str = setting(NAMESPACE, "primary", "namespace of an embedded guest (`checkpointd guest --namespace`)")
    secondary: SecondaryAddress = setting(
        endpoint(CONTROL_PORT, BULK_PORT),
        "127.0.0.1",
        "address of the secondary; for redundant links, its IP addresses in order of preference",
    )
    mode: str | None = setting(
        choice("remus", "colo", "disks"),
        "",
        "remus: network output waits for the next checkpoint; colo: the secondary also runs the guest, and output "
        "leaves as soon as both have produced it. COLO falls back to Remus while that is faster. "
        "disks: only the disks are replicated, and the guest reboots in a failover. "
        "By default remus; after a failover or a switchover, the mode that the guest had on the other host",
        reloadable=True,
    )
    interval: int | None = setting(
        duration("5ms", "10s"),
        "",
        "fixed time between two checkpoints. By default a checkpoint starts as soon as network output waits for one",
        reloadable=True,
    )
    max_overhead: float = setting(
        percentage(1, 6400),
        f"{DEFAULT_MAX_OVERHEAD:.0%}",
        "without --interval: the budget that this host's guests share for the pauses and CPU time of checkpoints, "
        "where 100% is one CPU. A guest that has spent its part gets a checkpoint every 100ms",
        reloadable=True,
    )
    max_interval: int | None = setting(
        duration("5ms", "10m"),
        "",
        "maximum time between two checkpoints while no output needs one; by default 1s, and 10s with --mode colo. Only "
        "that mode allows more than 10s, up to --ack-timeout and half of --stall-timeout",
        advanced=True,
        reloadable=True,
    )
    heartbeat: int = setting(
        duration("5ms", "10s"), "50ms", "time between two heartbeats", advanced=True, reloadable=True
    )
    ack_timeout: int = setting(
        duration("100ms", "1h"),
        "10s",
        "raise an alarm and consider the secondary lost if an epoch is not acknowledged within this time",
        advanced=True,
        reloadable=True,
    )
    peer_timeout: int = setting(
        duration("100ms", "1h"),
        "1s",
        "consider the secondary lost after this long without a message from it",
        reloadable=True,
    )
    on_peer_loss: str = setting(
        choice("block", "fence"),
        "block",
        "what to do when the secondary is lost. block: block network output until a secondary returns; fence: "
        "power off its host, and continue unprotected",
        reloadable=True,
    )
    max_output_delay: int = setting(
        duration("0s", "1h"),
        "5s",
        "maximum time for which replication delays a client while the secondary is reachable. A guest that writes too "
        "fast for it is only mirrored. If that is too slow as well, the replica is invalidated, the output is "
        "released, and the guest is unprotected until a resync completes. At least 3 intervals; 0s: no limit",
        reloadable=True,
    )
    max_throttle: float = setting(
        percentage(0, 100),
        "100%",
        "the share of the time for which a guest may be suspended because it writes faster than it is replicated. "
        "Below 100%, a busy guest can LOSE ITS PROTECTION until the load ends",
        reloadable=True,
    )
    probe_address: str | None = setting(
        unicast_address(),
        "",
        "an address in the guest's network, such as its router, that both hosts probe. A host that gets no reply is "
        "unfit to run the guest. By default only the uplink's carrier is checked",
        reloadable=True,
    )
    fence_delay: int = setting(
        duration("100ms", "1h"),
        "10s",
        "with --on-peer-loss fence: how long to wait after --peer-timeout. If only the link has failed, the secondary "
        "powers this host off within that time",
        reloadable=True,
    )
    hold_down: int = setting(
        duration("1s", "24h"),
        "5m",
        "after the guest has moved here from an unfit host: how long until a repeated stall, or a fault of the state "
        "directory, moves it again",
        advanced=True,
        reloadable=True,
    )
    suspend_timeout: int = setting(
        duration("10ms", "10m"),
        "5s",
        "how long the guest may take to suspend for a checkpoint",
        advanced=True,
        reloadable=True,
    )
    stall_timeout: int = setting(
        duration("1s", "24h"),
        "60s",
        "exit with an error after this long without progress; the guest continues unprotected",
        reloadable=True,
    )
    buffer_memory: int | None = setting(
        size("4MiB", "1TiB"),
        "",
        "memory that this host's guests share for their checkpoint buffers and delta caches, which follow their "
        "working sets; by default a third of dom0's. Each guest always gets 128MiB, unless this is less",
        advanced=True,
    )
    mapping_budget: int | None = setting(
        size("2MiB", "1TiB"),
        "",
        "guest memory that stays mapped between epochs; by default all of it, or 1GiB in a PVH dom0, where each "
        "mapped page can use a page of dom0's memory",
        advanced=True,
    )
    audit_pages: int = setting(
        integer(0, 1024),
        "80",
        "number of clean pages compared with the replica per second, to detect writes that the dirty log missed",
        advanced=True,
        reloadable=True,
    )
    compression: str = setting(
        choice("auto", "always", "off"),
        "auto",
        "compress disk writes and pages with Zstandard; auto: only when that saves time",
        reloadable=True,
    )
    output_buffer: int = setting(
        size("1MiB", "64GiB"),
        "64MiB",
        "buffer for a Xen guest's network output until its epoch is acknowledged; excess packets are dropped. 32MiB "
        "is enough for 1 Gb/s at an interval of 100ms",
        advanced=True,
    )
    sync_rate: int | None = setting(
        size("1MiB", "64GiB"),
        "",
        "bytes per second that the full syncs and resyncs from this host share; unlimited by default, and not applied "
        "while network output waits for a sync",
        reloadable=True,
    )
    unsafe_disk: bool = setting(
        switch(),
        "no",
        "allow writable disks that are not replicated. After a failover, the guest's FILE SYSTEMS AND DATABASES MAY "
        "BE LOST at its next boot",
    )
    unsafe_output: bool = setting(
        switch(),
        "no",
        "allow network interfaces of a Xen guest whose output cannot be buffered. A failover ROLLS BACK state that "
        "clients have seen through them. The other interfaces are still buffered",
    )
    metrics: ListenAddress = setting(
        address(auto=True),
        "127.0.0.1:auto",
        f"address and port of /metrics, /livez and /readyz; auto: {PRIMARY_METRICS_BASE} + domain ID",
    )

    @property
    def effective_max_interval(self) -> int:
        """The value of --max-interval in ns, or if it is unset, the default for --mode."""
        return self.max_interval or DEFAULT_MAX_INTERVAL[self.mode or "remus"]

    @property
    def effective_fence_delay(self) -> int | None:
        """The time in ns from the secondary's last message until the primary fences its host. None: it never does."""
        return self.peer_timeout + self.fence_delay if self.on_peer_loss == "fence" else None

    def _colo_contradictions(self) -> Iterator[tuple[tuple[str, ...], str]]:
        if self.unsafe_output:
            yield ("mode", "unsafe_output"), "--mode colo cannot compare output that is not buffered"
        if self.unsafe_disk:
            yield ("mode", "unsafe_disk"), "with --mode colo, both VMs would write to a disk that is not replicated"
        if self.max_interval and self.ack_timeout < self.max_interval:
            yield ("max_interval", "ack_timeout"), "--ack-timeout must be at least --max-interval. Increase it too"
        if self.max_interval and self.stall_timeout < 2 * self.max_interval:
            yield (
                ("max_interval", "stall_timeout"),
                "--stall-timeout must be at least twice --max-interval. Increase it too",
            )

    def contradictions(self) -> Iterator[tuple[tuple[str, ...], str]]:
        selectors = ("guest", "domid", "uuid")
        given = tuple(name for name in selectors if getattr(self, name) is not None)
        if not given:
            yield selectors, "no guest was specified. Give its name, domain ID or UUID"
        if len(given) > 1:
            yield given, "specify the guest only once"
        if self.peer_timeout < HEARTBEATS_MISSED * self.heartbeat:
            yield ("peer_timeout", "heartbeat"), f"the timeout must cover at least {HEARTBEATS_MISSED} heartbeats"
        if self.mode == "colo":
            yield from self._colo_contradictions()
        longest = self.effective_max_interval
        if self.mode != "colo" and longest > DEFAULT_MAX_INTERVAL["colo"]:
            yield ("max_interval", "mode"), "more than 10s requires --mode colo"
        if self.mode == "colo" and self.interval is not None and longest < self.interval:
            yield ("max_interval", "interval"), "--max-interval must not be less than --interval"
        if self.interval is not None and self.ack_timeout < self.interval:
            yield ("ack_timeout", "interval"), "the timeout must be at least one interval"
        if self.interval is not None and self.stall_timeout < 2 * self.interval:
            yield ("stall_timeout", "interval"), "the timeout must be at least two intervals"
        yield from self._fence_contradictions()
        if self.on_peer_loss == "fence" and not self.has_fence:
            yield (
                ("on_peer_loss", "fence_command"),
                "--on-peer-loss fence requires a [[fence]] table in the configuration file, or --fence-command",
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class SecondaryOptions(CommonOptions):
    """Options of the secondary. One process keeps the replicas of any number of guests."""

    role: ClassVar[str] = "secondary"

    listen: tuple[str, ...] = setting(hosts(), "127.0.0.1", "addresses on which to accept connections from primaries")
    control_port: int = setting(
        integer(1, 65535, "PORT"), str(CONTROL_PORT), "TCP port for heartbeats and acknowledgements"
    )
    bulk_port: int = setting(integer(1, 65535, "PORT"), str(BULK_PORT), "TCP port for checkpoint data")
    namespace: str = setting(NAMESPACE, "secondary", "namespace in which embedded guests start after a failover")
    peer_timeout: int = setting(
        duration("100ms", "1h"),
        "1s",
        "start failover after this long without a heartbeat from the primary; on a slow link, at least 3 round trips",
    )
    engine_restart_timeout: int = setting(
        duration("0s", "1h"),
        "15s",  # the supervisor kills a hung engine after 10 s, and then resumes the guest
        "if only the primary's process has died and its guest is suspended: how long to wait for a new primary",
    )
    unsafe_no_fencing: bool = setting(
        switch(), "no", "fail over without fencing the primary. The guest MAY RUN ON BOTH HOSTS (split brain)"
    )
    allow_guest_settings: tuple[str, ...] | None = setting(
        replace(command(), metavar="PATTERNS"),
        "",
        "allow Xen guest settings that make this host execute, read or write files as root: shell patterns "
        "separated by spaces, such as 'script=/opt/xen/* serial=file:/var/log/xen/*'",
        reloadable=True,
    )
    storage_paths: tuple[str, ...] = setting(
        storage_list(),
        " ".join(paths.STORAGE_PATHS),
        "where this host accepts the disks of Xen guests: directories, volume groups as /dev/VG, and single files or "
        "devices, separated by spaces; lvm: every volume group, except the volumes that this host uses itself",
        reloadable=True,
    )
    keep_images: Path | None = setting(
        directory(),
        "",
        "also export each committed replica to a file in this directory, for `checkpointd stream`",
        advanced=True,
    )
    receive_buffer: int | None = setting(
        size("4MiB", "1TiB"),
        "",
        "memory for the arriving parts of large epochs; several guests share this and up to 256MiB more; as much "
        "again holds data until its commit; by default an eighth of the host's memory, from 256MiB to 2GiB",
        advanced=True,
    )
    sync_rate: int | None = setting(
        size("1MiB", "64GiB"),
        "",
        "bytes per second that the full syncs and resyncs to this host share; unlimited by default",
        reloadable=True,
    )
    disk_journal: int = setting(
        size("1MiB", "64GiB"),
        "256MiB",
        "space that is reserved for a guest's disk writes that are not yet on its replica volumes. Each guest with "
        "disks needs twice this much in the state directory. A larger epoch uses free space there",
        advanced=True,
    )
    disk_undo_log: int = setting(
        size("1MiB", "1TiB"),
        "4GiB",
        "maximum size of a guest's undo log, which keeps the last consistent disks bootable during a resync. The log "
        "uses space in the state directory only during a resync, and only for sectors that change",
        advanced=True,
    )
    metrics: ListenAddress = setting(
        address(auto=False), f"127.0.0.1:{SECONDARY_METRICS_PORT}", "address and port of /metrics, /livez and /readyz"
    )

    def contradictions(self) -> Iterator[tuple[tuple[str, ...], str]]:
        if self.control_port == self.bulk_port:
            yield ("control_port", "bulk_port"), "the two ports must differ"
        yield from self._fence_contradictions()


# The fields of PrimaryOptions that a reload changes.
RELOADABLE = ("fence_devices", *(name for name, row in rows(PrimaryOptions).items() if row.reloadable))
# The fields that etcd or another host may set for a guest. None names a program, a path or a peer, or is unsafe.
PER_GUEST = (
    *("mode", "interval", "max_overhead", "max_interval", "max_output_delay", "max_throttle"),
    *("heartbeat", "peer_timeout", "ack_timeout", "suspend_timeout", "stall_timeout"),
    *("buffer_memory", "output_buffer", "mapping_budget", "compression"),
    *("audit_pages", "probe_address"),
)
