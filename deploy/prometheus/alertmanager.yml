# Routes the alerts of alerts.yml, so that one incident sends one page. Adapt the receivers at the end of this file. In
# an existing configuration, put the two routes before any that matches on `severity`, and add the inhibit rules.
# To validate this file: amtool check-config alertmanager.yml
route:
  receiver: checkpointd-warning
  routes:
    # The alerts of one lost host, or of etcd, form one page. Any other fault has a separate page.
    - matchers: ['alertname =~ "Checkpointd.+"', 'severity = "critical"']
      receiver: checkpointd-page
      group_by: [alertname]
      group_wait: 30s # CheckpointdGuestBlocked follows CheckpointdHostDown by up to 20 s
      group_interval: 1m # a further alert in a group is new information, and is sent after this time
      repeat_interval: 12h
      routes:
        - matchers: ['incident != ""']
          group_by: [incident]

    - matchers: ['alertname =~ "Checkpointd.+"']
      receiver: checkpointd-warning
      group_by: [alertname]
      group_wait: 1m
      group_interval: 10m
      repeat_interval: 24h

# Each rule needs a label that proves the common cause. CheckpointdGuestBlocked is never inhibited: a guest that does not
# serve its clients is in a page, even if a lost host explains it.
inhibit_rules:
  - source_matchers: ['alertname =~ "CheckpointdHostDown|CheckpointdClusterUnavailable"']
    target_matchers: ['alertname = "CheckpointdGuestUnprotected"']
    equal: [incident]

  - source_matchers: ['alertname = "CheckpointdSplitBrain"']
    target_matchers: ['alertname =~ "CheckpointdGuestUnprotected|CheckpointdGuestMissing"']
    equal: [uuid]

  # Each of these already reports that the guest has no standby.
  - source_matchers: ['alertname =~ "CheckpointdGuestUnprotected|CheckpointdProtectionPending"']
    target_matchers: ['alertname = "CheckpointdStandbyOutdated"']
    equal: [uuid]

  # Without a target, every guest is missing.
  - source_matchers: ['alertname = "CheckpointdNoTargets"']
    target_matchers: ['alertname = "CheckpointdGuestMissing"']

# Both send mail through the local mail server. Replace the first with your pager.
receivers:
  - name: checkpointd-page
    email_configs:
      - {to: root@localhost, from: alertmanager@localhost, smarthost: "localhost:25", require_tls: false}
  - name: checkpointd-warning
    email_configs:
      - {to: root@localhost, from: alertmanager@localhost, smarthost: "localhost:25", require_tls: false}
