"""A lock that the file system cannot provide is not reported as held by another process."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from checkpointd.ha.store import DaemonLock
from checkpointd.hypervisor.embedded import volume
from checkpointd.hypervisor.embedded.domain_dir import DomainDir
from checkpointd.util.errors import StateError

LOCKS: dict[str, Callable[[Path], object]] = {
    "daemon": DaemonLock,
    "domain": lambda path: DomainDir.claim_next(path, 1),
    "volume": lambda path: volume._lock(0, path),
}


@pytest.mark.parametrize("name", LOCKS)
def test_lock_without_file_system_support_reports_the_cause(tmp_path: Path, name: str) -> None:
    cause = os.strerror(errno.ENOLCK)
    refuse = Mock(side_effect=OSError(errno.ENOLCK, cause))
    with patch.multiple("fcntl", flock=refuse, fcntl=refuse), pytest.raises(StateError, match=cause):
        LOCKS[name](tmp_path)
