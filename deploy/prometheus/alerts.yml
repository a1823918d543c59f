# The rules on which the dashboard is based, and alerts on symptoms. They remain valid across reboots and failovers.
# The job that scrapes `checkpointd agent` on every host must be named `checkpointd`.
# To validate this file: promtool check rules alerts.yml
groups:
  # Combines the hosts' reports into one series per host and guest, which continues when the reports end. A rule that
  # reads its own last value has no time limit; its range only has to cover an outage of Prometheus.
  # An alert takes at most 25 s: 5 s until the next scrape, 5 s for its timeout, 5 s until the next evaluation, and `for`.
  - name: checkpointd-overview
    interval: 5s
    rules:
      # The time of each host's last scrape, if that is recent and has succeeded. After its own restart, Prometheus
      # returns older samples for five minutes.
      - record: checkpointd:scraped
        expr: max by (instance) (timestamp(up{job="checkpointd"}) > time() - 75 and up == 1)

      # The name of each target. A member has its name in the cluster. Otherwise an `instance` without a port is a name.
      - record: checkpointd:host_name
        expr: >-
          time() * group by (instance, host, cluster_id) (
            topk by (instance) (1, timestamp(checkpointd_host_info{cluster_id!=""}))
            or on (instance) label_replace(checkpointd_host_info, "host", "$1", "instance", "([^:]+)")
            or on (instance) topk by (instance) (1, last_over_time(checkpointd:host_name[1d]))
            or on (instance) label_replace(up{job="checkpointd"}, "host", "$1", "instance", "(.+)")
          ) and on (instance) up{job="checkpointd"}

      # The targets, except those that were removed from their cluster according to a member with quorum.
      - record: checkpointd:host_expected
        expr: >-
          checkpointd:host_name unless (
            checkpointd:host_name{cluster_id!=""}
            and on (cluster_id) (checkpointd_host_info and on (instance) checkpointd_cluster_etcd_reachable == 1
              unless on (instance) checkpointd_cluster_frozen == 1)
            unless on (host) checkpointd_cluster_host_reachable
          )

      # By its own report. A failure of etcd has a separate state and alert.
      - record: checkpointd:host_unfit
        expr: >-
          group by (host) (checkpointd:host_expected and on (instance) checkpointd_resource_failed == 1)
          or group by (host) (
            checkpointd_cluster_host_fit == 0 and checkpointd_cluster_host_reachable == 1
            and on (instance, host) checkpointd_host_info and on (instance) checkpointd_cluster_etcd_reachable == 1
          )

      # 0: no data, 1: unreachable for at least half of the agents, 2: no etcd, 3: unfit, 4: drained, 5: up.
      - record: checkpointd:host_state
        expr: >-
          0 * group by (host) (checkpointd:host_expected unless on (instance) checkpointd:scraped)
          or 0 * group by (host) (checkpointd_cluster_host_reachable unless on (host) checkpointd:host_expected)
          or 1 * group by (host) (avg by (host) (checkpointd_cluster_host_reachable and on (instance) checkpointd:scraped) <= 0.5)
          or 2 * group by (host) (checkpointd:host_expected and on (instance) checkpointd_cluster_etcd_reachable == 0)
          or 3 * checkpointd:host_unfit
          or 4 * group by (host) (checkpointd_cluster_host_drained == 1)
          or 5 * group by (host) (checkpointd:host_expected)

      # Guests after `checkpointd unprotect`, unless they have since failed over in a pair.
      - record: checkpointd:guest_left
        expr: >-
          max by (uuid) (checkpointd_cluster_guest_left_term)
          unless max by (uuid) (checkpointd_term) > max by (uuid) (checkpointd_cluster_guest_left_term)

      # The reports in the last scrape of each daemon. The agent reports for a primary that has left output blocked.
      - record: checkpointd:daemon_report
        expr: >-
          group by (domain, uuid, instance, role, state, reason) (
            (
              timestamp(checkpointd_guest_state)
              or label_replace(timestamp(checkpointd_output_blocked), "state", "blocked", "", "")
              unless on (uuid, instance) checkpointd_guest_state{role="primary"}
            ) >= on (instance) group_left () checkpointd:scraped
          ) * on (instance) group_left (host) group by (instance, host) (topk by (instance) (1, checkpointd:host_name))

      # The reports that count: those of the cluster's agents, else those of a pair's primary and standby, else that of a
      # secondary that has started the guest.
      - record: checkpointd:guest_report
        expr: >-
          group by (domain, uuid, instance, role, state, reason, host, standby) (
            (timestamp(checkpointd_cluster_guest_state) and checkpointd_cluster_guest_state == 1)
            >= on (instance) group_left () checkpointd:scraped
          )
          or on (uuid) (
            checkpointd:daemon_report{role!="secondary"}
            or group without (host) (label_replace(checkpointd:daemon_report{role="secondary"}, "standby", "$1", "host", "(.+)"))
            unless on (uuid, instance) checkpointd_state{checkpointd_state=~"active|ended"} == 1
          )
          or on (uuid) checkpointd:daemon_report{state!="stopped"} unless on (uuid) checkpointd:guest_left
          or on (uuid) checkpointd:daemon_report unless on (uuid) checkpointd:guest_left

      # 1 from a guest's first report until there is evidence that it was stopped, unprotected or renamed; then 0.
      - record: checkpointd:guest_expected
        expr: >-
          group by (domain, uuid) (checkpointd:guest_report unless checkpointd:guest_report{role="secondary", state="stopped"})
          or 0 * (last_over_time(checkpointd:guest_expected[1d]) == 1)
          and on (uuid) (checkpointd:guest_report or checkpointd:guest_left or checkpointd_protection_stopped)
          or last_over_time(checkpointd:guest_expected[1d]) == 1

      # Some hosts report the guest as safe and others do not, or it is reported as protected on two hosts.
      - record: checkpointd:guest_disputed
        expr: >-
          group by (domain, uuid) (
            checkpointd:guest_report{state=~"protected|stopped"}
            and on (uuid) count by (uuid) (group by (uuid, state) (checkpointd:guest_report)) > 1
            or count by (domain, uuid) (group by (domain, uuid, host) (checkpointd:guest_report{state="protected", host!=""})) > 1
          )

      # 0: no data, 1: hosts disagree, 2: blocked, 3: switching, 4: unknown, 5: unprotected, 6: syncing, 7: protected,
      # 8: stopped. The first match counts. `protected` needs a report that names the host and one that names the standby.
      - record: checkpointd:guest_state
        expr: >-
          min by (domain, uuid) (
            checkpointd:guest_disputed
            or on (uuid) 2 * checkpointd:guest_report{state="blocked"}
            or on (uuid) 3 * checkpointd:guest_report{state="switching"}
            or on (uuid) 4 * checkpointd:guest_report{state="unknown"}
            or on (uuid) 5 * checkpointd:guest_report{state="unprotected"}
            or on (uuid) 6 * checkpointd:guest_report{state="syncing"}
            or on (uuid) 7 * checkpointd:guest_report{state="protected", host!=""} and on (uuid) checkpointd:guest_report{standby!=""}
            or on (uuid) 8 * checkpointd:guest_report{state="stopped"}
            or on (uuid) 4 * checkpointd:guest_report
            or on (uuid) 0 * (checkpointd:guest_expected == 1)
          )

      # The same with the host, the standby and the reason that most reports name.
      - record: checkpointd:guest_summary
        expr: >-
          checkpointd:guest_state
          + on (uuid) group_left (host) 0 * topk by (uuid) (1, count by (uuid, host) (checkpointd:guest_report{host!=""}
            or on (uuid) label_replace(checkpointd:guest_state, "host", "unknown", "", "")))
          + on (uuid) group_left (standby) 0 * topk by (uuid) (1, count by (uuid, standby) (checkpointd:guest_report{standby!=""}
            or on (uuid) label_replace(checkpointd:guest_state >= 5, "standby", "none", "", "")
            or on (uuid) label_replace(checkpointd:guest_state, "standby", "unknown", "", "")))
          + on (uuid) group_left (reason) 0 * topk by (uuid) (1, count by (uuid, reason) (checkpointd:guest_report{reason!=""}
            or on (uuid) checkpointd:guest_state))

      - alert: CheckpointdGuestMissing
        expr: checkpointd:guest_state == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#guest-is-missing"
          summary: "No host reports {{ $labels.domain }}"
          description: >-
            The guest may be down, and its other alerts cannot fire. Check that its hosts are on, and run `checkpointd
            status` there.

      - alert: CheckpointdHostsDisagree
        # Hosts are scraped at different times, so they disagree briefly at each change. An isolated agent always does.
        expr: >-
          checkpointd:guest_disputed
          unless on (uuid) (checkpointd:guest_report and on (instance) checkpointd_cluster_etcd_reachable == 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#hosts-disagree"
          summary: "The hosts disagree about the state of {{ $labels.domain }}"
          description: >-
            The guest may be unprotected. Compare the output of `checkpointd status {{ $labels.domain }}` on all hosts.

      - alert: CheckpointdAgentDown
        # A drained host has five minutes to reboot.
        expr: >-
          checkpointd:host_state == 0
          unless on (host) (checkpointd_cluster_host_drained == 1 and on (host) max_over_time(checkpointd:host_state[5m]) > 0)
        for: 10s
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#agent-is-down"
          summary: "Prometheus cannot scrape {{ $labels.host }}"
          description: >-
            No other alert can fire for this host. If the guests of a pair have failed over, it was fenced: leave it off
            for now. Otherwise run `systemctl status checkpointd` there.

      - alert: CheckpointdHostDown
        # At least half of the agents cannot reach it, or no agent is left to report. A drained host may be rebooting.
        expr: >-
          (
            avg by (host) (checkpointd_cluster_host_reachable and on (instance) checkpointd:scraped)
            or 0 * group by (host) (checkpointd:host_expected{cluster_id!=""})
          ) <= 0.5
          unless on (host) checkpointd_cluster_host_drained == 1
        for: 10s
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#host-is-down"
          summary: "The agent on {{ $labels.host }} is unreachable"
          description: >-
            The host, its agent or its network is down. Its guests fail over if the host is lost. Run `checkpointd
            status` on another host.

      - alert: CheckpointdHostUnfit
        # It lasts for 15 minutes, because a resource is no longer tested once its guest has moved away.
        expr: group by (host) (last_over_time(checkpointd:host_unfit[15m]))
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#guest-stays-on-an-unfit-host"
          summary: "The storage, state directory, client network, secondary or a QEMU of {{ $labels.host }} has failed"
          description: >-
            Its guests move if their standby is fit. Run `checkpointd status` and `checkpointd history` for the cause.

      - alert: CheckpointdNoTargets
        expr: absent(up{job="checkpointd"})
        for: 15s
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#agent-is-down"
          summary: "Prometheus has no target in the job checkpointd"
          description: >-
            No host is monitored. Add every agent to a job with that name in prometheus.yml.

  - name: checkpointd
    rules:
      - alert: CheckpointdUnprotected
        # Reported by either role, unless a primary protects the guest now. The minute allows for a full sync or a
        # restart.
        expr: >-
          time() - min by (domain, uuid) (checkpointd_unprotected_timestamp_seconds) > 60
          unless on (uuid) checkpointd_protected_timestamp_seconds{role="primary"}
          unless on (uuid) checkpointd_cluster_guest_state
          unless on (uuid) (checkpointd:guest_left unless on (uuid) checkpointd:guest_report)
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#guest-is-unprotected"
          summary: "{{ $labels.domain }} has been unprotected for {{ $value | humanizeDuration }}"
          description: >-
            A host failure would lose the guest.
            {{ range printf "checkpointd_state{uuid='%s'} == 1" $labels.uuid | query -}}
            {{ $state := .Labels.checkpointd_state -}}
            The {{ .Labels.role }} on {{ .Labels.instance }} is in state {{ $state }}
            {{- if eq $state "connecting" }}: it cannot reach the secondary
            {{- else if eq $state "syncing" }}: a sync is in progress
            {{- else if eq $state "disconnected" }}: the secondary is unreachable. Do not save or migrate the guest,
            or reboot its host: the guest could run twice
            {{- else if eq $state "protected" "standby" }}, but evidence is missing
            {{- else if eq $state "engine-lost" }}: the primary has died
            {{- else if eq $state "active" }}: the guest runs there after a failover
            {{- end }}. Run {{ if eq $state "protected" "standby" }}`checkpointd status` there
            {{- else }}`checkpointd runbook {{ $state }}`{{ end }}.
            {{ end -}}

      - alert: CheckpointdOutputDelayed
        # While the secondary is reachable, a packet is buffered for its epoch plus --max-output-delay at most.
        expr: >-
          max by (domain, uuid) (checkpointd_output_waiting_seconds
          > 5 + 2 * checkpointd_interval_seconds + checkpointd_output_max_delay_seconds)
          unless on (uuid) checkpointd_cluster_guest_state
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#secondary-is-unreachable"
          summary: "Network output of {{ $labels.domain }} has been buffered for {{ $value | humanizeDuration }}"
          description: >-
            The secondary has not acknowledged a checkpoint. Clients get no replies. Start the secondary or repair the
            link. If its host is off and will stay off, run `checkpointd standalone {{ $labels.domain }} --force` on the
            guest's host.

      - alert: CheckpointdOutputBlocked
        # Reported by the agent, because the primary has exited. The minute allows for a restart.
        expr: >-
          max by (domain, uuid) (checkpointd_output_blocked) == 1 unless on (uuid) checkpointd_state{role="primary"}
          unless on (uuid) checkpointd_cluster_guest_state
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#output-is-blocked"
          summary: "Network output of {{ $labels.domain }} is blocked: its primary has exited"
          description: >-
            Clients get no replies. Run `systemctl start checkpointd-primary@{{ $labels.uuid }}` on the guest's host. If
            the secondary's host is off and will stay off, run `checkpointd standalone {{ $labels.domain }} --force`
            instead.

      - alert: CheckpointdSplitBrain
        expr: max by (domain, uuid, instance) (checkpointd_split_brain) == 1
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#split-brain"
          summary: "{{ $labels.domain }} has a split brain: its two copies have diverged"
          description: >-
            The guest is not protected. Nothing was overwritten. Run `checkpointd status` on {{ $labels.instance }}, and
            choose the copy to keep. On the host of the other copy, stop the guest and run `checkpointd discard
            {{ $labels.domain }}`.

      - alert: CheckpointdFailover
        # Reports the event. CheckpointdUnprotected fires until the guest is protected again.
        expr: sum by (domain, uuid, instance) (increase(checkpointd_failovers_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#guest-has-failed-over"
          summary: "{{ $labels.domain }} has failed over to {{ $labels.instance }}"
          description: >-
            The old host was lost. A cluster restores protection without a command. In a pair, read `checkpointd runbook
            active` before you power that host on.

      - alert: CheckpointdFailoverFailed
        # A failed start is retried every second, so one sample is not enough. Also covers an interrupted failover,
        # and one that has waited for a minute for its fence, its claim, etcd or an operator.
        expr: >-
          max by (domain, uuid, instance) (max_over_time(checkpointd_state{checkpointd_state=~"failed|failover-interrupted"}[1m])) == 1
          and on (uuid, instance) checkpointd_state{checkpointd_state=~"promoting|failed|failover-interrupted"} == 1
          or max by (domain, uuid, instance) (min_over_time(checkpointd_state{checkpointd_state=~"peer-lost|claiming|claimed"}[1m])) == 1
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#failover-failed"
          summary: "Failover of {{ $labels.domain }} to {{ $labels.instance }} has failed"
          description: >-
            The guest may be down. Do not restart the secondary: it may have the only copy. Run `checkpointd status` on
            {{ $labels.instance }} for the cause.

      - alert: CheckpointdFenceFailed
        expr: >-
          sum by (domain, uuid, instance) (increase(checkpointd_fence_attempts_total{result="failed"}[10m])) > 0
          and on (uuid, instance) checkpointd_state{checkpointd_state="peer-lost"} == 1
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#failover-failed"
          summary: "{{ $labels.instance }} could not fence the primary host of {{ $labels.domain }}"
          description: >-
            The guest was not started on the secondary. Do not restart the secondary: it may have the only copy. Repair
            the fence, or make sure that the old host is off and run `checkpointd failover {{ $labels.domain }} --force`
            on {{ $labels.instance }}.

      - alert: CheckpointdSecondaryNotReady
        expr: >-
          checkpointd_ready{role="secondary"} == 0 and on (uuid, instance) checkpointd_state{checkpointd_state="standby"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#secondary-is-not-ready"
          summary: "{{ $labels.instance }} is not ready to run {{ $labels.domain }}"
          description: >-
            A failover would fail. Run `checkpointd status` on {{ $labels.instance }} for the cause.

      - alert: CheckpointdReplicationStalled
        # Limited to the protected states: an invalidated or promoted replica receives no commits. In COLO mode the
        # interval can be minutes.
        expr: >-
          time() - max by (domain, uuid) (checkpointd_last_committed_timestamp_seconds
          and on (uuid, instance, role) checkpointd_state{checkpointd_state=~"protected|standby"} == 1) > 60
          unless on (uuid) time() - checkpointd_last_committed_timestamp_seconds < 60 + checkpointd_interval_seconds
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#replication-has-stalled"
          summary: "No epoch of {{ $labels.domain }} has been committed for {{ $value | humanizeDuration }}"
          description: >-
            A failover would restore an old epoch. Run `checkpointd status` on both hosts.

      - alert: CheckpointdSecondaryVmLost
        # Normally the next checkpoint ends this within milliseconds. The secondary reports it also without a primary.
        expr: >-
          max by (domain, uuid) (checkpointd_secondary_vm_lost_seconds) > 5
          or max by (domain, uuid) (checkpointd_colo_vm_lost_seconds) > 5
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#secondary-vm-was-lost"
          summary: "{{ $labels.domain }} has unprotected memory: its secondary VM was lost {{ $value | humanizeDuration }} ago"
          description: >-
            Clients have received replies that the last checkpoint does not include, and no later checkpoint has been
            acknowledged. A failover would have to boot the guest. Run `checkpointd status` on both hosts.

      - alert: CheckpointdLinkDown
        # Only while another link works. The loss of all is that of a host.
        expr: >-
          count by (instance) ((checkpointd_link_up == 0 and on (uuid, instance) checkpointd_link_up == 1)
          or checkpointd_cluster_host_failed_links > 0)
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#link-is-down"
          summary: "{{ $labels.instance }} reports a failed replication link"
          description: >-
            Another link is in use, and guests stay protected. Run `checkpointd status` for the address.

      - alert: CheckpointdColoInactive
        # An average, because each retry is in effect for a few seconds. Time without protection does not count.
        expr: >-
          max by (domain, uuid) (avg_over_time(checkpointd_colo_active[15m]) < 0.5
          and on (uuid, instance) checkpointd_colo_enabled == 1
          and on (uuid, instance) time() - checkpointd_protected_timestamp_seconds{role="primary"} > 900)
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#colo-is-not-in-effect"
          summary: "{{ $labels.domain }} was in COLO mode for only {{ $value | humanizePercentage }} of the last 15 minutes"
          description: >-
            The guest is protected, but its replies wait for checkpoints as under Remus. Run `checkpointd status
            {{ $labels.domain }}` for the reason.

      - alert: CheckpointdProtectionEnded
        # Reported by the secondary, because the primary has exited. It is one cause of CheckpointdGuestMissing.
        expr: >-
          checkpointd_state{checkpointd_state="invalidated"} == 1
          and on (uuid, instance) max_over_time(checkpointd_state{checkpointd_state="standby"}[1h]) == 1
          unless on (uuid) checkpointd_state{role="primary"}
          unless on (uuid) (checkpointd_cluster_guest_state or checkpointd:guest_left)
          unless on (uuid) last_over_time(checkpointd:guest_expected[1h]) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#protection-has-ended"
          summary: "Protection of {{ $labels.domain }} has ended"
          description: >-
            The guest has crashed, or its primary has aborted. No failover is possible. Run `checkpointd
            history {{ $labels.domain }}` on the guest's host for the reason, then start the primary if required.

      - alert: CheckpointdAuditMismatch
        expr: >-
          sum by (domain, uuid, instance) (increase(checkpointd_audit_mismatches_total[1h])) > 0
          or sum by (domain, uuid, instance) (increase(checkpointd_delta_parts_rejected_total[1h])) > 0
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#audit-mismatch"
          summary: "The replica of {{ $labels.domain }} on {{ $labels.instance }} differed from the guest"
          description: >-
            The replica was invalidated. The guest is unprotected until a full sync completes. Check both hosts for
            memory errors. If there are none, report a bug with the output of `checkpointd diagnose`.

      - alert: CheckpointdInternalError
        expr: time() - max by (domain, uuid, instance) (checkpointd_internal_error_timestamp_seconds > 0) < 3600
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#internal-error"
          summary: "The secondary on {{ $labels.instance }} had an internal error for {{ $labels.domain }}"
          description: >-
            This guest may be unprotected, or its failover may need an operator. Other guests are not affected. Run
            `checkpointd status` on that host, and report a bug with the output of `checkpointd diagnose`.

      - alert: CheckpointdDiskMismatch
        # Not critical: a guest that changes a buffer during a write also causes a mismatch.
        expr: max by (domain, uuid) (checkpointd_disk_differing_regions) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#disk-mismatch"
          summary: "{{ $value }} MiB of the disks of {{ $labels.domain }} differ between the hosts"
          description: >-
            This is harmless in swap and free space. Elsewhere, one volume was modified or is corrupt. The primary's log
            names the regions. Check `dmesg` and `smartctl` on both hosts.

      - alert: CheckpointdDiskUnreadable
        expr: max by (domain, uuid) (checkpointd_disk_unreadable_regions) > 0
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#disk-is-unreadable"
          summary: "{{ $value }} MiB of the disks of {{ $labels.domain }} are unreadable on one host"
          description: >-
            A disk on one host is probably failing. A failover could use damaged data. Check `dmesg` and `smartctl` on
            both hosts, and replace the disk.

      - alert: CheckpointdUndoLogOverflowed
        expr: max by (domain, uuid) (checkpointd_disks_undo_log_overflowed) > 0
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#undo-log-has-overflowed"
          summary: "The undo log of {{ $labels.domain }} has overflowed on the secondary"
          description: >-
            The primary's host has the only consistent disks until the resync completes. Do not reboot it. Follow the
            resync with `checkpointd status --watch`.

      - alert: CheckpointdStorageStalled
        # The daemons report a stall only after 15 s.
        expr: max by (domain, uuid, role) (checkpointd_storage_stalled_seconds) > 0
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#storage-has-stalled"
          summary: "I/O to a volume of {{ $labels.domain }} on the {{ $labels.role }} has hung for {{ $value | humanizeDuration }}"
          description: >-
            A stall on the primary blocks the guest's disk. A stall on the secondary delays a failover. Check for a full
            thin pool (`lvs`), a suspended volume (`dmsetup info`), a frozen file system or a lost storage path
            (`dmesg`).

      - alert: CheckpointdOutputDropped
        expr: sum by (domain, uuid) (increase(checkpointd_output_dropped_packets_total[5m])) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#packets-are-dropped"
          summary: "The output buffer of {{ $labels.domain }} has overflowed"
          description: >-
            Clients see packet loss. Run `checkpointd status` on the guest's host. If the guest is protected, increase
            --output-buffer.

      - alert: CheckpointdGuestThrottled
        # Averaged, so that a burst does not raise it and a short break does not reset it.
        expr: >-
          max by (domain, uuid, cause) (avg_over_time(checkpointd_throttle_ratio[5m]) and checkpointd_throttle_ratio)
          > 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#guest-is-throttled"
          summary: "{{ $labels.domain }} is throttled by {{ $value | humanizePercentage }} (cause: {{ $labels.cause }})"
          description: >-
            The guest writes faster than it can be replicated, so it is slowed down. Run `checkpointd status
            {{ $labels.domain }}` to see whether the link or the secondary is the bottleneck.

      - alert: CheckpointdLongPauses
        # Limited to guests with a running primary, because a rate outlasts its series by minutes.
        expr: >-
          histogram_quantile(0.99, sum by (domain, uuid, le) (rate(checkpointd_epoch_pause_seconds_bucket[5m]))) > 0.05
          and on (uuid) checkpointd_interval_seconds
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#pauses-are-long"
          summary: "Checkpoints suspend {{ $labels.domain }} for {{ $value | humanizeDuration }} (p99)"
          description: >-
            The guest is slowed down. Each pause copies the pages of one epoch, so shorten --max-interval, or
            --interval if it is set. For a guest above 64 GiB, see vm.max_map_count in `checkpointd check
            {{ $labels.domain }}`.

      - alert: CheckpointdDaemonUnresponsive
        expr: checkpointd_daemon_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#daemon-is-unresponsive"
          summary: "The {{ $labels.role }} {{ $labels.id }} on {{ $labels.instance }} is running but unresponsive"
          description: >-
            Its metrics are missing, so its other alerts cannot fire. Read its log, and run `checkpointd status` on that
            host.

      - alert: CheckpointdSlowFailover
        expr: >-
          sum by (domain, uuid, instance) (increase(checkpointd_failover_duration_seconds_sum[15m])
          / (increase(checkpointd_failover_duration_seconds_count[15m]) > 0)) > 30
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#failover-was-slow"
          summary: "The failover of {{ $labels.domain }} to {{ $labels.instance }} took {{ $value | humanizeDuration }}"
          description: >-
            Clients may have timed out. Run `checkpointd history {{ $labels.domain }}` to see which step was slow.

      - alert: CheckpointdSwitchoverFailed
        expr: sum by (domain, uuid, instance) (increase(checkpointd_switchover_failures_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#switchover-has-failed"
          summary: "A switchover of {{ $labels.domain }} from {{ $labels.instance }} has failed"
          description: >-
            The guest continues on that host, and a drain of the host is incomplete. Run `checkpointd history` for the
            cause.

  # Every agent reports the whole cluster. An isolated agent reports every other host as down and their guests as blocked,
  # so these rules combine the agents' reports.
  - name: checkpointd-cluster
    rules:
      - alert: CheckpointdGuestBlocked
        # A guest is also blocked for a moment when its standby is lost.
        expr: >-
          max by (domain, uuid) (checkpointd_cluster_guest_state{state="blocked"}) == 1
          unless on (uuid) checkpointd_cluster_guest_state{state!="blocked"} == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#cluster-guest-is-blocked"
          summary: "{{ $labels.domain }} does not serve clients"
          description: >-
            The cluster cannot run the guest, or cannot release its output. Run `checkpointd status {{ $labels.domain
            }}` on any host for the cause.

      - alert: CheckpointdGuestUnprotected
        # The minute allows for a full sync.
        expr: >-
          max by (domain, uuid) (checkpointd_cluster_guest_state{state=~"unprotected|syncing|switching|unknown"}) == 1
          unless on (uuid) checkpointd_cluster_guest_state{state="protected"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#cluster-guest-is-unprotected"
          summary: "{{ $labels.domain }} has been unprotected for more than a minute"
          description: >-
            A host failure would lose the guest. Run `checkpointd status {{ $labels.domain }}` on any host for the
            cause.

      - alert: CheckpointdEtcdUnreachable
        expr: checkpointd_cluster_etcd_reachable == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#etcd-has-no-quorum"
          summary: "{{ $labels.instance }} cannot use etcd"
          description: >-
            Guests keep running, but none can fail over to this host, and the loss of a standby blocks the output of its
            guests. Start the etcd members, or repair the network.

      - alert: CheckpointdEtcdMemberDown
        expr: max by (member) (checkpointd_cluster_etcd_member_healthy) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#etcd-has-no-quorum"
          summary: "The etcd member {{ $labels.member }} is unhealthy"
          description: >-
            If a majority of the members is lost, no guest can fail over. Start or replace this member, and do not
            reboot the hosts of the others until then.

      - alert: CheckpointdClusterFrozen
        expr: max(checkpointd_cluster_frozen) == 1
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#cluster-is-frozen"
          summary: "The cluster is frozen"
          description: >-
            etcd has lost records, probably by a restore. Guests keep running, but none can fail over. Run `checkpointd
            cluster rebuild`.

      - alert: CheckpointdDrillFailed
        expr: max by (domain, uuid) (checkpointd_drill_failed) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#drill-has-failed"
          summary: "The last drill of {{ $labels.domain }} has failed"
          description: >-
            The guest may not survive a failover. Run `checkpointd status {{ $labels.domain }}` for the cause.

      - alert: CheckpointdGuestCrashed
        # The second part is for a pair. In a cluster, a former standby keeps that gauge after the guest has booted.
        expr: >-
          max by (domain, uuid) (checkpointd_cluster_guest_recent_crashes) > 0
          or (max by (domain, uuid) (max_over_time(checkpointd_guest_crashed[10m])) > 0
          unless on (uuid) checkpointd_cluster_guest_recent_crashes)
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#guest-has-crashed"
          summary: "{{ $labels.domain }} has crashed"
          description: >-
            Its memory and connections are lost. A cluster boots it again; a pair follows its on_crash setting. Run
            `checkpointd status {{ $labels.domain }}`, and read its console log.

      - alert: CheckpointdSingleCopy
        # The time allows for the reboot of a host.
        expr: max by (domain, uuid) (checkpointd_cluster_stopped_guest_copies) < 2
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#stopped-guest-has-a-single-copy"
          summary: "The stopped guest {{ $labels.domain }} has no second copy of its disks"
          description: >-
            The loss of one host may lose its data. Run `checkpointd status {{ $labels.domain }}` for the cause.

      - alert: CheckpointdCertificateExpiring
        expr: max by (certificate) (checkpointd_cluster_certificate_expiry_timestamp_seconds) - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#certificate-is-expiring"
          summary: "The {{ $labels.certificate }} is valid for less than 30 days"
          description: >-
            Once it has expired, guests cannot fail over. Renew it with `checkpointd cluster certificates --renew`.
