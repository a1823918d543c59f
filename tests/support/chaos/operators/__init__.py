"""Random operators: seeded fault injection on two hosts, each of which is the secondary for the other's guests.

operations    the seeded sequence of operations (pure)
checks        invariants over the clients' replies and the surviving copies (pure)
power_switch  the fencing device
clients       the guests' clients
deployment    the hosts, their daemons and guests, and the documented recovery after each fault
campaign      the main loop: inject a burst of faults, recover, check
ledger        which acknowledged writes are on which volume, and which losses the operator has accepted (pure)
site          one guest with a disk on the two hosts: its client, its volumes, and the checks
pair_site     those hosts as a pair, with the documented recovery
cluster_site  those hosts as a cluster, with the documented recovery
instrumentation  shorter waits, failpoints and the planted bug of the storage operator
forms         the commands and overrides that can change something, from checkpointd's parser
commands      the storage operator's commands, which use all those forms
storage       the storage operator: those commands, and faults: state directories, volumes, clones, interrupted resyncs

`python -m tests.support.chaos.operators` runs one seed. It re-executes itself as the first process of new namespaces.
"""
