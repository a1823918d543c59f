"""Applies a test's settings in a process that the fork server has started."""


def prepare() -> None:
    """Called in each forked process, with its own environment, before its module runs."""
