"""Fails a Linux guest over from light epochs, with QEMU's TCG instead of Xen (docs/design/campaigns.md)."""
