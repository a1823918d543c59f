"""Applies a test's settings in a process that the fork server has started."""

from tests.support.harness import clock, timeouts


def prepare() -> None:
    """Called in each forked process, with its own environment, before its module runs."""
    timeouts.apply()
    clock.install_in_child()
