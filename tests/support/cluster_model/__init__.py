"""A cluster of three hosts and one guest in simulated time (docs/design/cluster.md).

The reconciler, both state machines, the ownership transitions and the arbiter are the real ones. Their drivers, the
network, the disks and etcd are simulated.
"""
