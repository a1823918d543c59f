# The rules on which the dashboard is based, and alerts on symptoms. They remain valid across reboots and failovers.
# The job that scrapes `checkpointd agent` on every host must be named `checkpointd`.
# A critical alert pages. Its label `incident` names the lost host, or etcd, that explains it: see alertmanager.yml.
# An alert with several causes has the label `cause`, which is the anchor of a section of the runbook.
# To validate this file: promtool check rules alerts.yml
groups:
  # Combines the hosts' reports into one series per host and guest, which continues when the reports end. A rule that
  # reads its own last value has no time limit; its range only has to cover an outage of Prometheus.
  # An alert takes 15 s plus its `for`: 5 s until the next scrape, 5 s for its timeout, and 5 s until the evaluation.
  # The critical alerts are in this group, so that an alert and those that it inhibits end in one evaluation.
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

      # As checkpointd:scraped, without the agents that have lost etcd while another member has it. Such an agent may be
      # isolated. It then reports every other host as down.
      - record: checkpointd:credible
        expr: >-
          checkpointd:scraped unless on (instance) (
            checkpointd:host_name and on (instance) checkpointd_cluster_etcd_reachable == 0
            and on (cluster_id) (checkpointd:host_name
              and on (instance) checkpointd_cluster_etcd_reachable == 1 and on (instance) checkpointd:scraped)
          )

      # The share of the agents that reach each member.
      - record: checkpointd:host_reachable
        expr: avg by (host) (checkpointd_cluster_host_reachable and on (instance) checkpointd:credible)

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
          or 1 * group by (host) (checkpointd:host_reachable <= 0.5)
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
            >= on (instance) group_left () checkpointd:credible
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

      # Some hosts report the guest as safe and others do not, or it is reported as replicated from two hosts.
      - record: checkpointd:guest_disputed
        expr: >-
          group by (domain, uuid) (
            checkpointd:guest_report{state=~"protected|stopped"}
            and on (uuid) count by (uuid) (group by (uuid, state) (checkpointd:guest_report)) > 1
            or count by (domain, uuid) (group by (domain, uuid, host) (checkpointd:guest_report{state=~"mirrored|protected", host!=""})) > 1
          )

      # The guests with --mode disks, according to an agent, the primary, or the standby if the primary is not scraped.
      - record: checkpointd:guest_in_mode_disks
        expr: >-
          group by (uuid) ((checkpointd_cluster_guest_disks_mode == 1
            or on (uuid) checkpointd_disks_mode_enabled{role="primary"} or on (uuid) checkpointd_disks_mode_enabled) == 1)

      # 0: no data, 1: hosts disagree, 2: blocked, 3: switching, 4: unknown, 5: unprotected, 6: syncing, 6.5: mirrored
      # below the chosen level, 7: protected, 7.5: mirrored in mode disks, 8: stopped. So a value below 7 is a fault.
      # The first match counts. Both levels need a report that names the host and one that names the standby.
      - record: checkpointd:guest_state
        expr: >-
          min by (domain, uuid) (
            checkpointd:guest_disputed
            or on (uuid) 2 * checkpointd:guest_report{state="blocked"}
            or on (uuid) 3 * checkpointd:guest_report{state="switching"}
            or on (uuid) 4 * checkpointd:guest_report{state="unknown"}
            or on (uuid) 5 * checkpointd:guest_report{state="unprotected"}
            or on (uuid) 6 * checkpointd:guest_report{state="syncing"}
            or on (uuid) 6.5 * checkpointd:guest_report{state="mirrored", host!=""} and on (uuid) checkpointd:guest_report{standby!=""}
              unless on (uuid) checkpointd:guest_in_mode_disks
            or on (uuid) 7.5 * checkpointd:guest_report{state="mirrored", host!=""} and on (uuid) checkpointd:guest_report{standby!=""}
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

      # A drained host has ten minutes to reboot, which is as long as the cluster waits for it.
      - record: checkpointd:host_down
        expr: >-
          checkpointd:host_state <= 1
          unless on (host) (checkpointd_cluster_host_drained == 1 and on (host) max_over_time(checkpointd:host_state[10m]) > 1)

      # The agents with which no guest can fail over. An isolated host counts as down instead.
      - record: checkpointd:cluster_unavailable
        expr: >-
          group by (instance, cause) (
            label_replace(checkpointd_cluster_frozen == 1, "cause", "cluster-is-frozen", "", "")
            or on (instance) label_replace(checkpointd_cluster_etcd_reachable == 0, "cause", "etcd-has-no-quorum", "", "")
            unless on (instance) (checkpointd:host_name and on (host) checkpointd:host_state <= 1)
          )

      # What can explain the state of a guest: a host that is down or reboots, or etcd. A host that the other agents
      # still reach explains nothing.
      - record: checkpointd:incident
        expr: >-
          group by (incident) (
            label_replace(checkpointd:host_state <= 1 unless checkpointd:host_reachable > 0.5, "incident", "$1", "host", "(.+)")
            or label_replace(checkpointd:cluster_unavailable, "incident", "etcd", "", "")
          )

      # The incidents that have lasted for 45 s, and so have sent a page or were planned. One failed scrape has not.
      - record: checkpointd:incident_lasting
        expr: count_over_time(checkpointd:incident[48s]) >= 9

      # The owner and the standby of each guest, when it last had both.
      - record: checkpointd:guest_hosts
        expr: >-
          time() * group by (uuid, host, standby) (
            checkpointd:guest_summary{host!="unknown", standby!~"none|unknown"}
            or on (uuid) topk by (uuid) (1, last_over_time(checkpointd:guest_hosts[1h]))
            or on (uuid) checkpointd:guest_summary
          ) and on (uuid) checkpointd:guest_summary

      # What a guest that is not protected depends on: those hosts, and etcd if its reason names that. Without a spare
      # quorum, it also depends on a host that is down, because that host's member is missing.
      - record: checkpointd:guest_dependency
        expr: >-
          group by (uuid, incident) (
            label_replace(checkpointd:guest_hosts, "incident", "$1", "host", "(.+)")
            or label_replace(checkpointd:guest_hosts, "incident", "$1", "standby", "(.+)")
            or label_replace(checkpointd:guest_report{reason=~"no-quorum|cluster-frozen|etcd-.+"}, "incident", "etcd", "", "")
            or checkpointd:guest_report{reason="no-spare-quorum"}
              * on (instance) group_left (cluster_id) topk by (instance) (1, checkpointd:host_name)
              * on (cluster_id) group_left (incident) topk by (cluster_id) (1,
                label_replace(checkpointd:host_name, "incident", "$1", "host", "(.+)") and on (incident) checkpointd:incident)
          ) and on (uuid) checkpointd:guest_state < 7

      # The incident that explains a guest's state, with the time at which it was last seen. It is not replaced while it
      # lasts. A lasting one is kept for ten minutes after its end, in which a pair's operator protects the guest again.
      - record: checkpointd:guest_incident
        expr: >-
          time() * (checkpointd:guest_dependency and on (incident) checkpointd:incident and checkpointd:guest_incident)
          or on (uuid) time() * topk by (uuid) (1, checkpointd:guest_dependency and on (incident) checkpointd:incident)
          or on (uuid) checkpointd:guest_incident > time() - 600 and checkpointd:guest_dependency
            and on (incident) last_over_time(checkpointd:incident_lasting[10m])

      # checkpointd:guest_state with that label.
      - record: checkpointd:guest_explained
        expr: >-
          checkpointd:guest_state + on (uuid) group_left (incident) 0 * checkpointd:guest_incident
          or on (uuid) checkpointd:guest_state

      # When a guest's sync last came closer to its end. That is kept through the sync's last phase and its retries.
      # A new primary restarts the measurement, so one that keeps restarting does not count.
      - record: checkpointd:sync_progress
        expr: >-
          (
            max by (uuid) (time() - checkpointd_sync_stalled_seconds
              unless on (uuid) changes(process_start_time_seconds{job="checkpointd", role="primary"}[30m]) >= 3)
            or checkpointd:sync_progress
          ) and on (uuid) checkpointd:guest_state < 7

      # The guests that are not even mirrored, and need no further page for now. In this order: a sync has progressed in the
      # last four minutes; it waits for such a sync of another guest; the guest's host reboots, or has just returned; it
      # waits for a drained host, for less than an hour; a pair has switched over in the last ten minutes.
      - record: checkpointd:protection_pending
        expr: >-
          checkpointd:guest_state > 0 <= 6 and on (uuid) (
            checkpointd:sync_progress > time() - 240
            or checkpointd:guest_report{reason="sync-queued", standby="none"}
              and on () (checkpointd:sync_progress > time() - 240 or checkpointd_sync_stalled_seconds < 240)
            or checkpointd:guest_incident
              unless on (incident) label_replace(checkpointd:host_down, "incident", "$1", "host", "(.+)")
              unless on (incident) checkpointd:incident{incident="etcd"}
            or checkpointd:guest_dependency
              and on (incident) label_replace(checkpointd_cluster_host_drained == 1, "incident", "$1", "host", "(.+)")
              and on (uuid) checkpointd:guest_summary{standby="none"}
              and on (uuid) max_over_time(checkpointd:guest_state[1h]) > 6
            or checkpointd:guest_report{role="secondary", state="unprotected"}
              and on (uuid, instance) increase(checkpointd_switchovers_total[10m]) > 0
          )

      # 1: mirrored or protected; 0: blocked, unprotected or syncing. The other states do not show that this has ended.
      - record: checkpointd:guest_protected
        expr: (checkpointd:guest_state == 2 or checkpointd:guest_state >= 5 < 8) > bool 6

      # 1: mirrored below the chosen level; 0: protected.
      - record: checkpointd:guest_only_mirrored
        expr: (checkpointd:guest_state >= 6.5 <= 7) == bool 6.5

      # The guests that run without a standby that could take over. Each sample stands for the interval of this group.
      - record: checkpointd:guest_without_standby
        expr: group by (domain, uuid) (checkpointd:guest_report{state=~"unprotected|syncing"})

      - alert: CheckpointdGuestUnprotected
        # A short time in `blocked` or `switching` does not reset it; a longer one raises CheckpointdGuestBlocked instead.
        # Two faults count also if the daemons report `protected`: overdue commits, and a lost secondary VM.
        # The value 9 is for a guest whose protection keeps ending, each time too briefly for the rest of the rule.
        expr: >-
          9 * group by (domain, uuid) (resets(checkpointd:guest_protected[15m]) >= 6 and checkpointd:guest_state > 0 < 8)
          or on (uuid) checkpointd:guest_explained > 0 and on (uuid) (
            checkpointd:guest_state <= 6
              unless (checkpointd:guest_state >= 2 and max_over_time(checkpointd:guest_state[30s]) <= 3)
            or checkpointd:guest_state == 7 and on (uuid) (
              time() - max by (uuid) (checkpointd_last_committed_timestamp_seconds
                and on (uuid, instance, role) checkpointd_state{checkpointd_state=~"protected|standby"} == 1)
              > on (uuid) 10 + max by (uuid) (checkpointd_interval_seconds)
            )
            or checkpointd_secondary_vm_lost_seconds > 5 or checkpointd_colo_vm_lost_seconds > 5
          ) unless on (uuid) checkpointd:protection_pending
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#guest-is-unprotected"
          summary: >-
            {{ $labels.domain }} is not protected
            {{- if eq $value 1.0 }}: its hosts disagree
            {{- else if eq $value 6.0 }}: its sync has stalled
            {{- else if eq $value 7.0 }}: no checkpoint is being committed
            {{- else if eq $value 9.0 }} reliably: its protection has ended six times in 15 minutes{{ end }}
          description: >-
            A host failure would lose the guest. Run `checkpointd status {{ $labels.domain }}` on its hosts.
            {{ range printf "checkpointd:guest_summary{uuid='%s'}" $labels.uuid | query -}}
            Host: {{ .Labels.host }}. Standby: {{ .Labels.standby }}.
            {{ with .Labels.reason }}See `checkpointd runbook {{ . }}`.{{ end }}
            {{- end }}

      - alert: CheckpointdGuestBlocked
        # Also a guest that has been switching for a minute, and output that waits longer than --max-output-delay allows.
        expr: >-
          checkpointd:guest_explained and on (uuid) (
            checkpointd:guest_state == 2
            or checkpointd:guest_state == 3 and max_over_time(checkpointd:guest_state[40s]) <= 3
            or checkpointd_output_waiting_seconds > 5 + 2 * checkpointd_interval_seconds + checkpointd_output_max_delay_seconds
              and on (instance) checkpointd:credible
          )
        for: 20s
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#guest-is-blocked"
          summary: "{{ $labels.domain }} does not serve clients"
          description: >-
            The guest is down, or its output is blocked. Do not restart a secondary: it may have the only copy. Run
            `checkpointd status {{ $labels.domain }}` on its hosts.
            {{ range printf "checkpointd:guest_summary{uuid='%s'}" $labels.uuid | query -}}
            Host: {{ .Labels.host }}. Standby: {{ .Labels.standby }}.
            {{ with .Labels.reason }}See `checkpointd runbook {{ . }}`.{{ end }}
            {{- end }}

      - alert: CheckpointdGuestMissing
        expr: checkpointd:guest_explained == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#guest-is-missing"
          summary: "No host reports {{ $labels.domain }}"
          description: >-
            The guest may be down or unprotected, and its other alerts cannot fire. Check that its hosts are on, and run
            `checkpointd history {{ $labels.domain }}` there.

      - alert: CheckpointdHostDown
        expr: checkpointd:host_down
        for: 10s
        labels: {severity: critical, incident: "{{ $labels.host }}"}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#host-is-down"
          summary: >-
            {{ $labels.host }} is down: {{ if eq $value 0.0 }}Prometheus cannot scrape it
            {{- else }}the other agents cannot reach it{{ end }}
          description: >-
            The host, its agent or its network has failed. Run `checkpointd status` on another host. If the guests of a
            pair have failed over, leave this host off for now.
            {{- range printf "checkpointd:guest_explained{incident='%s'}" $labels.host | query | sortByLabel "domain" }}
            {{ .Labels.domain }} is not protected.{{ end }}

      - alert: CheckpointdClusterUnavailable
        expr: checkpointd:cluster_unavailable
        for: 30s
        labels: {severity: critical, incident: etcd}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#{{ $labels.cause }}"
          summary: >-
            No guest can fail over to {{ $labels.instance }}:
            {{ if eq $labels.cause "cluster-is-frozen" }}the cluster is frozen{{ else }}it cannot use etcd{{ end }}
          description: >-
            Guests keep running, but the loss of a host would block them. Run `checkpointd status` for the cause.

      - alert: CheckpointdNoTargets
        expr: absent(up{job="checkpointd"})
        for: 15s
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#host-is-down"
          summary: "Prometheus has no target in the job checkpointd"
          description: >-
            No host is monitored. Add every agent to a job with that name in prometheus.yml.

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

      - alert: CheckpointdDataAtRisk
        expr: >-
          group by (domain, uuid, cause) (
            label_replace(increase(checkpointd_audit_mismatches_total[1h]) > 0
              or increase(checkpointd_delta_parts_rejected_total[1h]) > 0, "cause", "audit-mismatch", "", "")
            or label_replace(checkpointd_disk_unreadable_regions > 0, "cause", "disk-is-unreadable", "", "")
          )
        labels: {severity: critical}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#{{ $labels.cause }}"
          summary: >-
            {{ if eq $labels.cause "audit-mismatch" }}The replica of {{ $labels.domain }} has differed from the guest
            {{- else }}One host cannot read a part of the disks of {{ $labels.domain }}{{ end }}
          description: >-
            The memory or a disk of one host may be failing, so a failover could use damaged data. Check `dmesg`,
            `xl dmesg` and `smartctl` on both hosts.

      - alert: CheckpointdStandbyOutdated
        # Three samples are 15 s, in one period or in several. It lasts for two minutes after the last of them, because
        # Alertmanager sends no warning that ends within its group_wait. It is in this group for the short interval.
        expr: >-
          count_over_time(checkpointd:guest_without_standby[10m]) >= 3
          and last_over_time(checkpointd:guest_without_standby[2m]) and on (uuid) checkpointd:guest_state < 8
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#guest-is-unprotected"
          summary: "{{ $labels.domain }} has had no up-to-date standby for 15 s or more in the last ten minutes"
          description: >-
            A host failure at such a time would stop the guest, and could lose confirmed writes. Run `checkpointd history
            {{ $labels.domain }}` for the cause.

  # A fault that stops a guest or ends its protection also raises one of the critical alerts.
  - name: checkpointd-warnings
    rules:
      - alert: CheckpointdProtectionPending
        expr: checkpointd:protection_pending
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#guest-is-unprotected"
          summary: "{{ $labels.domain }} is not protected yet"
          description: >-
            Its sync is in progress, or it waits for a host after maintenance or a failure. Do not reboot its host.
            {{ range printf "checkpointd:guest_summary{uuid='%s'}" $labels.uuid | query -}}
            Host: {{ .Labels.host }}. Standby: {{ .Labels.standby }}.
            {{ with .Labels.reason }}See `checkpointd runbook {{ . }}`.{{ end }}
            {{- end }}

      - alert: CheckpointdGuestOnlyMirrored
        # Also a guest whose memory keeps being discarded, each time for less than a minute.
        expr: >-
          group by (domain, uuid) (
            checkpointd:guest_state == 6.5
            or changes(checkpointd:guest_only_mirrored[15m]) >= 11 and checkpointd:guest_state == 7
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#guest-is-only-mirrored"
          summary: "{{ $labels.domain }} is only mirrored, for a minute or repeatedly"
          description: >-
            A host failure would reboot the guest, but lose no confirmed write. Run `checkpointd status
            {{ $labels.domain }}` on its host.
            {{ range printf "checkpointd:guest_summary{uuid='%s'}" $labels.uuid | query -}}
            Host: {{ .Labels.host }}. Standby: {{ .Labels.standby }}.
            {{ with .Labels.reason }}See `checkpointd runbook {{ . }}`.{{ end }}
            {{- end }}

      - alert: CheckpointdFailover
        # Reports the event; CheckpointdHostDown is the page for it.
        expr: sum by (domain, uuid, instance) (increase(checkpointd_failovers_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#guest-has-failed-over"
          summary: "{{ $labels.domain }} has failed over to {{ $labels.instance }}"
          description: >-
            The old host was lost. A cluster restores protection without a command. In a pair, read `checkpointd runbook
            active` before you power that host on.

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

      - alert: CheckpointdGuestCrashed
        # The second part is for a pair. In a cluster, a former standby keeps that gauge after the guest has booted.
        expr: >-
          max by (domain, uuid) (checkpointd_cluster_guest_recent_crashes) > 0
          or (max by (domain, uuid) (max_over_time(checkpointd_guest_crashed[10m])) > 0
          unless on (uuid) checkpointd_cluster_guest_recent_crashes)
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#guest-has-crashed"
          summary: "{{ $labels.domain }} has crashed"
          description: >-
            Its memory and connections are lost. A cluster boots it again; a pair follows its on_crash setting. Run
            `checkpointd status {{ $labels.domain }}`, and read its console log.

      - alert: CheckpointdHostUnfit
        # It lasts for 15 minutes, because a resource is no longer tested once its guest has moved away.
        expr: group by (host) (last_over_time(checkpointd:host_unfit[15m]))
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#guest-stays-on-an-unfit-host"
          summary: "The storage, state directory, client network, secondary or a QEMU of {{ $labels.host }} has failed"
          description: >-
            Its guests move if their standby is fit. Run `checkpointd status` and `checkpointd history` for the cause.

      - alert: CheckpointdStorageStalled
        # The daemons report a stall only after 15 s.
        expr: max by (domain, uuid, role) (checkpointd_storage_stalled_seconds) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#storage-has-stalled-or-failed"
          summary: "I/O to a volume of {{ $labels.domain }} on the {{ $labels.role }} has hung for {{ $value | humanizeDuration }}"
          description: >-
            A stall on the primary blocks the guest's disk. A stall on the secondary delays a failover. Check for a full
            thin pool (`lvs`), a suspended volume (`dmsetup info`), a frozen file system or a lost storage path
            (`dmesg`).

      - alert: CheckpointdUndoLogOverflowed
        expr: max by (domain, uuid) (checkpointd_disks_undo_log_overflowed) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#undo-log-has-overflowed"
          summary: "The undo log of {{ $labels.domain }} has overflowed on the secondary"
          description: >-
            The primary's host has the only consistent disks until the resync completes. Do not reboot it. Follow the
            resync with `checkpointd status --watch`.

      - alert: CheckpointdDiskMismatch
        # A guest that changes a buffer during a write also causes a mismatch.
        expr: max by (domain, uuid) (checkpointd_disk_differing_regions) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#disk-mismatch"
          summary: "{{ $value }} MiB of the disks of {{ $labels.domain }} differ between the hosts"
          description: >-
            This is harmless in swap and free space. Elsewhere, one volume was modified or is corrupt. The primary's log
            names the regions. Check `dmesg` and `smartctl` on both hosts.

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

      - alert: CheckpointdDrillFailed
        expr: max by (domain, uuid) (checkpointd_drill_failed) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#drill-has-failed"
          summary: "The last drill of {{ $labels.domain }} has failed"
          description: >-
            The guest may not survive a failover. Run `checkpointd status {{ $labels.domain }}` for the cause.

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

      - alert: CheckpointdOutputDropped
        expr: sum by (domain, uuid) (increase(checkpointd_output_dropped_packets_total[5m])) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#packets-are-dropped"
          summary: "The output buffer of {{ $labels.domain }} has overflowed"
          description: >-
            Clients see packet loss. Run `checkpointd status` on the guest's host. If the guest is protected, increase
            --output-buffer.

      - alert: CheckpointdGuestSlow
        # Averages, so that a burst does not raise it and a short break does not reset it. Each is limited to guests with
        # a running primary, because it outlasts its series by minutes. For COLO, time without protection does not count.
        expr: >-
          group by (domain, uuid, cause) (
            label_replace(max by (domain, uuid) (avg_over_time(checkpointd_throttle_ratio[5m]) and checkpointd_throttle_ratio)
              > 0.2, "cause", "guest-is-throttled", "", "")
            or label_replace(histogram_quantile(0.99, sum by (domain, uuid, le) (rate(checkpointd_epoch_pause_seconds_bucket[5m])))
              > 0.05 and on (uuid) checkpointd_interval_seconds, "cause", "pauses-are-long", "", "")
            or label_replace(avg_over_time(checkpointd_colo_active[15m]) < 0.5
              and on (uuid, instance) checkpointd_colo_enabled == 1
              and on (uuid, instance) time() - checkpointd_protected_timestamp_seconds{role="primary"} > 900,
              "cause", "colo-is-not-in-effect", "", "")
          ) unless on (uuid) checkpointd:guest_in_mode_disks
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#{{ $labels.cause }}"
          summary: >-
            {{ $labels.domain }} is slow:
            {{ if eq $labels.cause "guest-is-throttled" }}it is throttled by more than 20%
            {{- else if eq $labels.cause "pauses-are-long" }}its pauses exceed 50 ms (p99)
            {{- else }}it was mostly in Remus mode for 15 minutes{{ end }}
          description: >-
            The guest stays protected. Run `checkpointd status {{ $labels.domain }}` for the bottleneck.

      - alert: CheckpointdDaemonFault
        expr: >-
          group by (instance, role, id, domain, uuid, cause) (
            label_replace(checkpointd_daemon_up == 0, "cause", "daemon-is-unresponsive", "", "")
            or label_replace(time() - (checkpointd_internal_error_timestamp_seconds > 0) < 3600, "cause", "internal-error", "", "")
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#{{ $labels.cause }}"
          summary: >-
            The {{ $labels.role }} on {{ $labels.instance }}
            {{ with $labels.domain }}had an internal error for {{ . }}{{ else }}is running but unresponsive{{ end }}
          description: >-
            Read its log, and run `checkpointd status` on that host. Report a bug with `checkpointd diagnose`.

      - alert: CheckpointdStatusWarning
        # Every warning of `checkpointd status` that has no alert above, such as `certificate-expiring`. The range covers
        # a restart of the agent.
        expr: group by (code) (last_over_time(checkpointd_status_warning{code!="drill-failed"}[2m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: "{{ $externalURL }}/consoles/checkpointd-runbook.html#{{ $labels.code }}"
          summary: "`checkpointd status` has the warning {{ $labels.code }}"
          description: >-
            Run `checkpointd status` on
            {{- range printf "checkpointd_status_warning{code='%s'}" $labels.code | query }} {{ .Labels.instance }},{{ end }}
            and `checkpointd runbook {{ $labels.code }}`.
