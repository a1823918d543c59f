"""Random operators: two hosts that stand by for each other's guests, and somebody who does anything to them by a seed.

orders    what an operator does, chosen by a seed (pure)
judges    what answers and deaths prove against checkpointd (pure)
machines  hosts as namespaces of this machine, with cables and a power switch
clients   the guests' users, who count
estate    the hosts, their daemons and guests, and what the manual says to do after each trouble
campaign  orders, repairs and judgements in turns
ledger    which acknowledged writes are on which volume, and which losses the operator has accepted (pure)
site      one guest with a disk on the two hosts: its client, its volumes, and the documented way back to `protected`
storage   the storage operator: cold starts, overrides, state directories, volumes, clones, interrupted resyncs

`python -m tests.support.chaos.operators` plays one seed. It wants to be the first process of namespaces of its own:
box() makes them.
"""
