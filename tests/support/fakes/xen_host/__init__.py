"""A fake Xen host in a directory, on which checkpointd's real processes run without privileges.

    domains.c     the parts of the fake libraries (../xenlibs) whose state all processes of the host share
    toolstack.py  xl and libxl
    qemu.py       the device model
    kernel.py     device-mapper, NBD and the network, served by the test's process
    patches.py    connects a process of checkpointd to these; site/ applies it

rigs/xen_hosts.py creates such hosts.
"""

ROOT_VARIABLE = "FAKE_XEN_ROOT"  # the host's directory
# Each process has that directory open. So a volume has the same path on all hosts, without a mount namespace.
ROOT_FD = 200
LOCAL = f"/proc/self/fd/{ROOT_FD}"
