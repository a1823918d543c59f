"""The catalogue of problem codes, each under the title of its section in docs/reference/runbook.md.

mypy rejects a code that is not listed here, both in a Problem and in a comparison. A test finds those that are not
used. `deploy/docs` copies the codes to the runbook. A code with several causes is listed in each of their sections.
Only the codes in docs/reference/compatibility.md are stable.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias, get_args

# fmt: off
ProblemCode: TypeAlias = (
    Annotated[Literal[
        "standby-lost", "promotion-failed", "guest-paused", "stale-state", "no-permit", "not-a-member",
    ], "Guest is blocked"]
    | Annotated[Literal["owner-unreachable", "owner-partitioned"], "Owner is unreachable"]
    | Annotated[Literal["shutdown-failed", "start-failed"], "Guest does not start or stop"]
    | Annotated[Literal["single-copy"], "Stopped guest has a single copy"]
    | Annotated[Literal["config-not-applied", "change-failed"], "Changed definition is not in effect"]
    | Annotated[Literal["guest-crashed"], "Guest has crashed"]
    | Annotated[Literal["no-daemon", "no-evidence", "owner-not-ready"], "State is unknown"]
    | Annotated[Literal[
        "awaiting-failover", "failing-over", "switching-over", "resuming", "booting", "guest-stopped", "guest-stopping",
    ], "Cluster guest is switching or stopped"]
    | Annotated[Literal[
        "engine-restart-timeout", "claimed",
    ], "Standby is waiting for the agent"]
    | Annotated[Literal["agent-unreachable"], "Host is down"]
    | Annotated[Literal["action-overdue"], "Agent does not complete an action"]
    | Annotated[Literal[
        "no-quorum", "etcd-unreachable", "etcd-certificate", "etcd-refused", "cluster-error",
    ], "etcd has no quorum"]
    | Annotated[Literal["no-spare-quorum"], "etcd has no spare quorum"]
    | Annotated[Literal["etcd-no-space"], "etcd is full"]
    | Annotated[Literal["standby-slow", "standby-behind"], "Standby is slow"]
    | Annotated[Literal["no-spare-capacity"], "No memory for a new standby"]
    | Annotated[Literal["shared-zone", "no-zone-quorum"], "Loss of a zone would stop a guest"]
    | Annotated[Literal["certificate-expiring"], "Certificate is expiring"]
    | Annotated[Literal["host-cloned", "heartbeat-held", "foreign-cluster"], "Host is refused"]
    | Annotated[Literal["owner-replaced"], "Host was reinstalled"]
    | Annotated[Literal["host-removed"], "Host was removed"]
    | Annotated[Literal[
        "cluster-frozen", "etcd-restored", "peer-ahead", "rebuild-incomplete", "rebuild-conflict",
        "etcd-value-unreadable",
    ], "Cluster is frozen"]
    | Annotated[Literal["forced"], "Override is not in etcd"]
    | Annotated[Literal[
        "switchover-failed", "target-unavailable", "not-running", "not-taken-over", "drain-blocked", "not-protected",
        "peer-not-ready", "handover-not-stored", "handover-declined", "relinquished",
    ], "Switchover has failed"]
    | Annotated[Literal["learner-sync", "move-queued", "learner-failed", "learner-behind"], "Move takes long"]
    | Annotated[Literal[
        "handed-over", "handover-unresolved", "handover-undecided", "handover-overridden", "switched-over",
    ], "Guest is handed over"]
    | Annotated[Literal[
        "yielding", "yielded", "yield-delayed", "yield-impossible", "replica-kept", "disks-kept",
    ], "Guest stays on an unfit host"]
    | Annotated[Literal[
        "port-not-forwarding", "interfaces-unknown", "announce-failed",
    ], "Failover was slow"]
    | Annotated[Literal[
        "peer-unreachable", "ack-timeout", "output-blocked", "fence-failed", "invalidation-unconfirmed",
    ], "Secondary is unreachable"]
    | Annotated[Literal["guest-suspended", "guest-left-suspended"], "Guest is paused"]
    | Annotated[Literal[
        "engine-lost", "engine-unreachable", "fence-withheld", "probing", "engine-restart-timeout", "engine-died",
        "no-control-socket", "host-unresponsive", "control-socket-reused",
    ], "Engine is lost"]
    | Annotated[Literal[
        "fencing", "fence-failed", "replica-stale", "replica-suspect", "promotion-failed", "claiming", "claim-failed",
        "override-expired",
    ], "Failover failed"]
    | Annotated[Literal["drill-failed"], "Drill has failed"]
    | Annotated[Literal["drill-aborted"], "Drill was refused or aborted"]
    | Annotated[Literal["secondary-vm-lost"], "Secondary VM was lost"]
    | Annotated[Literal["failover-interrupted"], "Failover was interrupted"]
    | Annotated[Literal["failover-epoch-lost"], "Failover lost the epoch"]
    | Annotated[Literal[
        "fenced", "resuming-failover", "promoted", "failed-over", "host-lost", "active", "promoted-guest-gone",
    ], "Guest has failed over"]
    | Annotated[Literal[
        "peer-stopped", "peer-fenced", "not-protected", "awaiting-standby", "no-standby", "sync-queued",
        "engine-failed", "full-sync", "daemon-unresponsive", "possible-replica", "foreign-secondary",
        "secondary-failed", "awaiting-host", "retrying",
    ], "Guest is unprotected"]
    | Annotated[Literal["memory-sync"], "Guest is only mirrored"]
    | Annotated[Literal[
        "waiting-for-peer", "peer-unreachable", "connection-lost", "peer-unresponsive", "key-denied",
        "handshake-failed", "handshake-aborted", "handshake-timeout", "bulk-port-unreachable", "protocol-error",
        "connecting", "wire-error",
    ], "Primary cannot connect"]
    | Annotated[Literal["link-down"], "Link is down"]
    | Annotated[Literal[
        "refused", "term-not-stored", "no-journal-space", "insufficient-memory", "hypervisor-mismatch",
        "standby-is-owner", "guest-on-peer", "duplicate-uuid", "busy", "term", "memory", "hypervisor", "state",
        "managed", "disks", "context-rejected", "peer-version-older", "peer-machine-differs", "cpu-features-missing",
    ], "Secondary refuses the guest"]
    | Annotated[Literal["no-primary"], "Secondary is waiting"]
    | Annotated[Literal[
        "full-sync", "sync-deferred", "sync-interrupted", "write-log-overflow", "replica-dropped", "out-of-space",
        "no-consistent-replica", "peer-shutting-down", "output-delay-exceeded",
    ], "Sync in progress"]
    | Annotated[Literal["replication-too-slow"], "Replication is too slow"]
    | Annotated[Literal[
        "protection-stopped", "guest-ended", "sync-abandoned", "stalled",
        "receive-buffer-too-small", "epoch-not-reserved", "devices-changed", "devices-unsupported", "output-bypass",
        "memory-map-grown", "write-log-deleted",
    ], "Protection has ended"]
    | Annotated[Literal[
        "no-fence", "fence-not-executable", "fence-misconfigured", "fence-check-failed", "record-unwritable",
        "readiness-check-failed", "readiness-check-hung", "replica-unavailable",
        "requirements-missing", "guest-settings-denied", "xl-failed", "restore-failing",
        "replica-memory-changed",
        "insufficient-memory", "guest-host-failed", "record-unreadable",
        "standby-not-ready",
    ], "Secondary is not ready"]
    | Annotated[Literal[
        "checkpoint-overdue", "primary-stuck", "capture-failed", "send-failed", "commit-failed",
        "suspend-not-acknowledged",
    ], "Replication has stalled"]
    | Annotated[Literal["suspend-refused", "suspend-incomplete", "suspend-timeout"], "Guest does not suspend"]
    | Annotated[Literal[
        "audit-failed", "delta-base-mismatch", "replica-rejected", "invariant-violated",
    ], "Audit mismatch"]
    | Annotated[Literal[
        "internal-error", "peer-internal-error", "replica-quarantined", "no-thread", "probe-failed",
    ], "Internal error"]
    | Annotated[Literal[
        "colo-starting", "colo-not-protected", "colo-switchover", "colo-diverges", "colo-slow", "secondary-vm-failed",
        "colo-feed-failed", "colo-no-output", "colo-disabled",
    ], "COLO is not in effect"]
    | Annotated[Literal["daemon-unresponsive", "invalid-status", "daemon-error"], "Daemon is unresponsive"]
    | Annotated[Literal[
        "exit-awaits-primary", "exit-awaits-failover", "exit-awaits-start", "exit-leaves-failover",
    ], "Secondary does not exit"]
    | Annotated[Literal[
        "running", "replica", "peer-unreachable", "not-owner", "stale", "superseded", "restored", "volume-changed",
        "volume-unverified", "peer-unknown", "peer-unverified", "not-compared", "moved", "migration",
        "ownership-error",
    ], "Start is refused"]
    | Annotated[Literal["split-brain"], "Split brain"]
    | Annotated[Literal["not-assigned", "volume-error"], "Volume is refused"]
    | Annotated[Literal["volume-path-changed"], "Volume was replaced under a running guest"]
    | Annotated[Literal[
        "disks-unusable", "disk-write-failed", "disk-flush-failed", "disk-sync-failed", "volume-unreadable",
        "volume-check-failed", "volume-modified", "volume-removed", "volume-replaced", "volume-shrunk",
        "volume-overwritten", "volume-invalidated", "journal-outdated",
    ], "Secondary's volume has failed"]
    | Annotated[Literal["replica-unreadable"], "Disk is unreadable"]
    | Annotated[Literal[
        "storage-stalled", "peer-storage-stalled", "peer-storage-unusable", "volume-check-timeout", "quiesce-timeout",
        "storage", "storage-slow", "volume-io-error", "volume-full", "volume-read-only",
    ], "Storage has stalled or failed"]
    | Annotated[Literal["state-directory-full", "state-directory-failed"], "State directory has failed"]
    | Annotated[Literal["directory-unusable"], "Directory is full or read-only"]
    | Annotated[Literal[
        "uplink-down", "uplink-ambiguous", "vif-detached", "probe-address-unreachable",
    ], "Client network has failed"]
    | Annotated[Literal["host-only-bridge", "routed-vif"], "Bridge has no uplink"]
    | Annotated[Literal[
        "pv-guest", "unsupported-settings", "no-start-gate", "disk-not-replicated",
        "virtio-settings", "virtio-hotplug", "changes-needed",
        "output-not-bufferable", "persistent-grants", "passthrough-device", "colo-needs-pvh",
        "colo-disk-not-replicated", "colo-backend-not-supported", "colo-vif-routed", "driver-domain", "xl-remus-buffer",
        "unknown-device", "disk-backend-missing", "tcx-program", "xdp-program", "interface-missing",
        "redirect-unsupported", "foreign-filter", "filters-unreadable", "ovs-ingress-qdisc", "no-privilege",
        "missing-modules", "populate-on-demand", "engine-attached", "engine-not-ready", "untested-xen",
        "nested-virtualization", "qemu-traditional", "stub-domain", "altp2m", "unknown-guest-type", "vnuma",
        "address-space-too-large", "dirty-log-unsupported", "dirty-log-failed", "dirty-log-in-use",
        "device-state-too-large", "hypervisor-error", "no-such-domain", "insufficient-memory",
    ], "Guest cannot be protected"]
    | Annotated[Literal[
        "unsafe-disk", "unsafe-output", "unsafe-no-fencing", "unsafe-untested-xen", "failpoint-armed",
    ], "Unsafe option is enabled"]
    | Annotated[Literal["config-invalid"], "Configuration file is invalid"]
    | Annotated[Literal["reload-failed", "restart-pending", "mirroring-unavailable"], "Changed option is not in effect"]
    | Annotated[Literal[
        "shared-link", "link-unknown", "no-secondary", "no-keys", "suspend-not-advertised", "possible-network-disk",
        "map-count-limit", "policer-burst", "outdated-driver", "autostart", "no-peer-fence", "fence-untested",
        "clock-skew", "untestable-requirement", "cpu-unknown", "version-unknown", "peer-memory-tight",
        "peer-spill-space-low", "bridge-runs-stp", "no-estimate", "pv-drivers-active", "no-hpet",
    ], "Check reports a warning"]
    | Annotated[Literal["guest-throttled"], "Guest is throttled"]
    | Annotated[Literal["suspend-dominates"], "Guest's suspend dominates"]
    | Annotated[Literal["full-epochs"], "Most epochs are full ones"]
    | Annotated[Literal["no-write-cache"], "Guest has no write cache"]
    | Annotated[Literal["light-epoch-mismatch"], "Light epoch has failed its audit"]
    | Annotated[Literal["device-model-lost"], "Device model has exited"]
    | Annotated[Literal["device-model-memory"], "Device model uses too much memory"]
    | Annotated[Literal[
        "guest-restarted", "evicted", "unknown-session", "fenced-after-end", "stop-requested", "later-term",
        "peer-restarted", "peer-reconnected", "peer-timeout-raised", "no-replica", "replica-invalidated", "claim-won",
        "detached", "promotion-cancelled", "term-ended", "readiness-check-pending", "part-rejected", "returned", "ok",
    ], "No action is needed"]
    | Annotated[Literal[
        "command-failed", "usage-error", "key-file-error", "native-error", "state-error", "local-io-error",
        "stream-error", "wrong-host",
    ], "Command does not start"]
)
# fmt: on

CODES_BY_SECTION: Final[dict[str, tuple[ProblemCode, ...]]] = {
    title: get_args(codes) for codes, title in map(get_args, get_args(ProblemCode))
}
