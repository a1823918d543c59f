"""The lab: two real Xen hosts on one machine, emulated by QEMU, for `deploy/lab` and the tests in tests/system/xen.

See docs/design/lab.md. It needs only Python and the Debian packages in requirements.py.
"""
