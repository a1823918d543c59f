"""The metrics whose names, labels and units users can rely on (docs/reference/compatibility.md).

`deploy/docs` lists them in the reference. The supplied alerts and the dashboard use no others.
"""

from __future__ import annotations

from typing import Final

# Without the prefix checkpointd_, and without the suffix of a series, such as _total, _info or _bucket.
# fmt: off
STABLE_METRICS: Final = frozenset({
    "audit_mismatches", "build", "cluster_etcd_member_healthy", "cluster_etcd_reachable", "cluster_frozen",
    "cluster_guest_disks_mode", "cluster_guest_left_term", "cluster_guest_recent_crashes", "cluster_guest_state",
    "cluster_host_drained", "cluster_host_failed_links", "cluster_host_fit", "cluster_host_reachable",
    "cluster_stopped_guest_copies", "colo_active", "colo_checkpoint_interval_seconds", "colo_divergences",
    "colo_enabled", "colo_inactive", "colo_released_packets", "colo_rollback_seconds", "colo_vm_lost_seconds",
    "daemon_up", "delta_parts_rejected", "disk_differing_regions", "disk_unreadable_regions", "disks_journal_ratio",
    "disks_mode_enabled", "disks_undo_log_overflowed", "drill_failed", "drill_timestamp_seconds", "epoch_ack_seconds",
    "epoch_age_seconds", "epoch_commit_seconds", "epoch_dirty_pages", "epoch_pause_seconds", "epoch_phase_seconds",
    "epoch_send_seconds", "epochs", "event_hook_failures", "failover_duration_seconds", "failovers", "guest_crashed",
    "guest_state", "heartbeat_rtt_seconds", "host", "internal_error_timestamp_seconds", "interval_seconds",
    "last_committed_timestamp_seconds", "latency_limit", "link_up", "mapped_bytes", "mappings", "output_blocked",
    "output_buffered_bytes", "output_delay_seconds", "output_dropped_packets", "output_limit_bytes",
    "output_max_delay_seconds", "output_released_packets", "output_wait_seconds", "output_waiting_seconds",
    "overhead_ratio", "protected_timestamp_seconds", "protection_stopped", "resource_failed",
    "secondary_vm_lost_seconds", "secondary_vm_output_acked", "secondary_vm_state", "sent_bytes", "split_brain",
    "state", "status_warning", "storage_stalled_seconds", "switchover_failures", "switchovers", "sync_remaining_bytes",
    "sync_stalled_seconds", "term", "throttle_bytes_per_second", "throttle_ratio", "uncompressed_bytes",
    "unprotected_timestamp_seconds",
})
# fmt: on
