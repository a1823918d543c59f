"""The cluster: one agent per host, which keeps guests protected according to their records in etcd."""
