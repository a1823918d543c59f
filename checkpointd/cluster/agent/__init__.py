"""The agent: the process that collects the view of the cluster, and executes the actions of the reconciler."""
