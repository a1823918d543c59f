# Alerts on symptoms, one for each guest. They hold through a reboot of a guest and after a failover, when its old host is
# gone and its standby runs it. The job that scrapes `checkpointd exporter` on both hosts is to be called `checkpointd`.
# Check: promtool check rules alerts.yml
groups:
  - name: checkpointd
    rules:
      - alert: CheckpointdUnprotected
        # Whoever says so, unless an engine protects the guest now. A first copy and a restart of the standby are no alarm.
        expr: >-
          time() - min by (domain, uuid) (checkpointd_unprotected_timestamp_seconds) > 60
          unless on (uuid) checkpointd_protected_timestamp_seconds{role="primary"}
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#the-guest-has-no-standby"
          summary: "{{ $labels.domain }} has not been protected for {{ $value | humanizeDuration }}: the next fault may lose it"
          description: >-
            {{ range printf "checkpointd_state{uuid='%s'} == 1" $labels.uuid | query -}}
            {{ $state := .Labels.checkpointd_state -}}
            Its {{ .Labels.role }} on {{ .Labels.instance }} says {{ $state }}
            {{- if eq $state "connecting" }}: it cannot reach the standby, and its log says why
            {{- else if eq $state "syncing" }}: a copy is under way
            {{- else if eq $state "disconnected" }}: the standby is silent. Start it. Until then neither save nor migrate the guest, nor
            reboot its host, or it might run twice
            {{- else if eq $state "engine-lost" }}: the primary has died. Start it again
            {{- else if eq $state "active" }}: the guest runs there after a failover. Move it back, or give it a standby of its own
            {{- end }}.
            {{ end -}}

      - alert: CheckpointdOutputWaits
        # Each packet waits for its epoch, and for --max-output-delay at most while the standby is heard.
        expr: >-
          max by (domain, uuid) (checkpointd_output_waiting_seconds
          > 5 + 2 * checkpointd_interval_seconds + checkpointd_output_max_delay_seconds)
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#the-standby-is-silent"
          summary: "Users of {{ $labels.domain }} get no answers: its output has waited for {{ $value | humanizeDuration }}"
          description: >-
            Packets leave once the standby has their epoch. `checkpointd status` on the guest's host says what is in the way. Start
            the standby if it does not run; mend the network if it cannot be reached. If its host is off and will not come back, say
            so on the guest's host: `checkpointd standalone {{ $labels.domain }} --force`.

      - alert: CheckpointdOutputLeftShut
        # Only the exporter can say so: the engine has ended. One that is restarted takes the guest up within the minute.
        expr: >-
          max by (domain, uuid) (checkpointd_output_blocked) == 1 unless on (uuid) checkpointd_state{role="primary"}
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#the-primary-has-ended-and-the-output-is-held"
          summary: "Users of {{ $labels.domain }} get no answers: its engine has ended and left its output shut"
          description: >-
            Start its primary again. If its standby is off and will not come back, say so on the guest's host:
            `checkpointd standalone {{ $labels.domain }} --force`.

      - alert: CheckpointdSplitBrain
        expr: max by (domain, uuid, instance) (checkpointd_split_brain) == 1
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#split-brain"
          summary: "{{ $labels.domain }} has a split brain: two copies have changed, and it cannot be protected between them"
          description: >-
            Nothing was overwritten. `checkpointd status` on {{ $labels.instance }} describes it. Choose the copy to keep, stop the
            other one, and run `checkpointd discard {{ $labels.domain }}` on its host.

      - alert: CheckpointdFailover
        # The event. Whether the guest is protected again says CheckpointdUnprotected.
        expr: sum by (domain, uuid, instance) (increase(checkpointd_failovers_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#the-standby-has-taken-the-guest-over"
          summary: "{{ $labels.domain }} was taken over by {{ $labels.instance }}, since its old host was lost"
          description: >-
            The old host must not start the guest as well. Read the runbook before it is switched on again.

      - alert: CheckpointdNotActivated
        # Failures are tried again each second, so that the state of a moment says little. Also a guest whose activation a
        # secondary died in: nobody runs it, and nobody else says so.
        expr: >-
          max by (domain, uuid, instance) (max_over_time(checkpointd_state{checkpointd_state=~"failed|failover-interrupted"}[1m])) == 1
          and on (uuid, instance) checkpointd_state{checkpointd_state=~"fencing|promoting|failed|failover-interrupted"} == 1
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#the-standby-does-not-start-the-guest"
          summary: "{{ $labels.domain }} was to run on its standby {{ $labels.instance }}, and does not"
          description: >-
            Do not restart the standby: it may have the only copy. `checkpointd status` there says why.

      - alert: CheckpointdFenceFailed
        expr: >-
          sum by (domain, uuid, instance) (increase(checkpointd_fence_attempts_total{result="failed"}[10m])) > 0
          and on (uuid, instance) checkpointd_state{checkpointd_state=~"fencing|failed"} == 1
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#the-standby-does-not-start-the-guest"
          summary: "The old {{ $labels.domain }} could not be stopped, so {{ $labels.instance }} did not start the new one"
          description: >-
            Do not restart the standby: it may have the only copy. Repair the fence, or make sure that the old host is off and run on
            the standby: `checkpointd failover {{ $labels.domain }} --force`.

      - alert: CheckpointdStandbyNotReady
        expr: >-
          checkpointd_ready{role="secondary"} == 0 and on (uuid, instance) checkpointd_state{checkpointd_state="standby"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#a-failover-would-fail"
          summary: "{{ $labels.instance }} has a replica of {{ $labels.domain }} and could not run it"
          description: "`checkpointd status` there says what is missing: a failover now would fail."

      - alert: CheckpointdNotCommitting
        # Only while it should: a replica that was retired or activated is not committed to any more.
        expr: >-
          time() - max by (domain, uuid) (checkpointd_last_committed_timestamp_seconds
          and on (uuid, instance, role) checkpointd_state{checkpointd_state=~"protected|standby"} == 1) > 60
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#the-replica-grows-old"
          summary: "No epoch of {{ $labels.domain }} was committed for {{ $value | humanizeDuration }}"
          description: >-
            A failover would set the guest back by that time. Look at both hosts with `checkpointd status`.

      - alert: CheckpointdProtectionEnded
        # The standby says so: the primary is no more. For an hour, since the end of a guest may be meant.
        expr: >-
          checkpointd_state{checkpointd_state="invalidated"} == 1
          and on (uuid, instance) max_over_time(checkpointd_state{checkpointd_state="standby"}[1h]) == 1
          unless on (uuid) checkpointd_state{role="primary"}
        for: 2m
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#protection-has-ended"
          summary: "{{ $labels.domain }} is not protected any more"
          description: >-
            The guest has ended, or its protection was stopped or given up: the primary's log says which. If it is to be protected,
            start its primary again.

      - alert: CheckpointdAuditMismatch
        expr: sum by (domain, uuid, instance) (increase(checkpointd_audit_mismatches_total[1h])) > 0
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#the-replica-differed-from-the-guest"
          summary: "The replica of {{ $labels.domain }} on {{ $labels.instance }} differed from its guest"
          description: >-
            A dirty page was missed. The replica was retired and copied anew; please report what the secondary's log says.

      - alert: CheckpointdDiskDiffers
        # A difference that was sent again, and is there once more; or a part of a disk that cannot be read.
        expr: max by (domain, uuid) (checkpointd_disk_damaged_regions) > 0
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#the-disks-of-both-hosts-differ"
          summary: "{{ $value }} MiB of the disks of {{ $labels.domain }} do not stay alike on both hosts, or cannot be read"
          description: >-
            A disk of one of the hosts is failing. Look for its errors in both kernels' logs, and replace it.

      - alert: CheckpointdUndoLogOverflowed
        expr: max by (domain, uuid) (checkpointd_disks_undo_log_overflowed) > 0
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#the-undo-log-has-overflowed"
          summary: "The secondary's disks of {{ $labels.domain }} are inconsistent until their resync completes"
          description: >-
            The undo log has overflowed, so the primary's host has the only consistent disks. Let the resync complete.

      - alert: CheckpointdStorageStalled
        # The daemons report a stall only after 15 s.
        expr: max by (domain, uuid, role) (checkpointd_storage_stalled_seconds) > 0
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#storage-hangs"
          summary: "I/O to a volume of {{ $labels.domain }} on the {{ $labels.role }} has hung for {{ $value | humanizeDuration }}"
          description: >-
            On the primary the guest waits for its disk. On the secondary a failover would wait. Check for a full thin pool,
            a suspended volume, a frozen file system or a lost storage path.

      - alert: CheckpointdOutputDropped
        expr: sum by (domain, uuid) (increase(checkpointd_output_dropped_packets_total[5m])) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#packets-of-the-guest-are-dropped"
          summary: "Output of {{ $labels.domain }} was dropped: more than its buffer holds"
          description: >-
            To the guest and its users this is packet loss. Acks were late, or the guest sent more in an interval than the buffer
            has room for. Set a larger output-buffer.

      - alert: CheckpointdPauseLong
        # Only while an engine lives: a rate outlasts it by minutes.
        expr: >-
          histogram_quantile(0.99, sum by (domain, uuid, le) (rate(checkpointd_epoch_pause_seconds_bucket[5m]))) > 0.05
          and on (uuid) checkpointd_interval_seconds
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#the-guest-stands-still-too-long"
          summary: "{{ $labels.domain }} stands still for {{ $value | humanizeDuration }} in an epoch (p99)"
          description: >-
            Set a shorter --interval, or `--interval auto --max-overhead 2%`. For a guest above 64 GiB see what `checkpointd check`
            says of vm.max_map_count.

      - alert: CheckpointdDaemonStuck
        expr: checkpointd_daemon_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#a-daemon-does-not-answer"
          summary: "The {{ $labels.role }} {{ $labels.id }} on {{ $labels.instance }} runs and does not answer"
          description: No other alarm can come from it. Its log says more; `checkpointd status` there names its guest.

      - alert: CheckpointdHostNotSeen
        expr: up{job="checkpointd"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#a-host-is-not-seen"
          summary: "{{ $labels.instance }} does not answer: no other alarm can come from there"
          description: >-
            If its guests were taken over, it was switched off and is to stay off for now. Otherwise look there with `checkpointd
            status`, and see that `checkpointd exporter` runs.
