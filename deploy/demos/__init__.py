"""`deploy/demo`: runs a guest and both daemons on one machine, causes a failover, and verifies that nothing was lost.

The fault tests also use the rig and the verification.
"""
