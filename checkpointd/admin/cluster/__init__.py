"""The operator's commands for a cluster. Each runs in its own process, without the local agent."""
