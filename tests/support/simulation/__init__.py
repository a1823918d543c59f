"""Whole hosts and one guest in simulated time, as a pair or as a cluster (docs/design/testing.md#simulation).

    shared     event_loop, network, oracles, host, primary, secondary, world
    pair       pair, fence
    cluster    cluster, agent, etcd
    inputs     schedules (random), scenarios (named), bugs (planted)

A run depends only on its seed. So nothing here reads a real clock, or iterates over a set.
"""
