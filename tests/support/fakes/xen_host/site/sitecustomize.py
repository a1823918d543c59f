"""Connects each Python process that has this directory in PYTHONPATH to its fake Xen host."""

from tests.support.fakes.xen_host import patches

patches.apply()
