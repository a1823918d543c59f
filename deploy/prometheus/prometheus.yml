# Prometheus's configuration for checkpointd. As it is, it scrapes an agent on the same machine.
# Install alerts.yml beside it, as checkpointd-alerts.yml.
rule_files:
  - checkpointd-alerts.yml

alerting:
  alertmanagers:
    - static_configs: [{targets: ["localhost:9093"]}]

scrape_configs:
  - job_name: checkpointd  # the rules depend on this name
    scrape_interval: 5s
    static_configs:
      # List every host instead, such as {targets: ["192.0.2.1:10948"], labels: {instance: alpha}}.
      # `instance` names the host in alerts.
      - {targets: ["127.0.0.1:10948"], labels: {instance: localhost}}
