# Install in /etc/grafana/provisioning/dashboards. Loads the dashboards in `path`, such as checkpointd.json.
apiVersion: 1
providers:
  - name: checkpointd
    type: file
    allowUiUpdates: true
    options:
      path: /var/lib/grafana/dashboards
