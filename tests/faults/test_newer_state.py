"""With real daemons: after a downgrade, no command or session changes what the newer release has written."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from checkpointd.util.errors import StateError
from checkpointd.util.state_file import VERSION
from tests.support.rigs.embedded_hosts import UUID, Host, protected, two_hosts

CURRENT, NEWER = (b'{"state_version":%d' % version for version in (VERSION, VERSION + 1))
REFUSAL = f"has state version {VERSION + 1}"
OVERRIDES = (
    ("discard", UUID),
    ("standalone", UUID, "--force"),
    ("failover", UUID, "--force"),
    ("disk", "accept", UUID),
)


@contextmanager
def newer(host: Host, suffix: str) -> Iterator[None]:
    """Raise the version of one file during the block, and check that neither it nor any disk file changes."""

    def write(prefix: bytes) -> None:
        with path.open("r+b") as file:
            assert file.read(len(prefix)) in (CURRENT, NEWER)
            file.seek(0)
            file.write(prefix)

    def stamps() -> dict[Path, int]:
        return {each: each.stat().st_ctime_ns for each in (path, host.volume, *host.state.glob("disks/*"))}

    (path,) = host.state.glob(f"*/{UUID}*{suffix}")
    write(NEWER)
    before = stamps()
    yield
    assert stamps() == before, suffix
    write(CURRENT)


@pytest.mark.slow
def test_newer_file_is_refused_and_works_again_after_the_upgrade(short_tmp_path: Path) -> None:
    with two_hosts(short_tmp_path) as (alpha, beta):
        guest, primary, secondary = protected(alpha, beta)
        alpha.shut_down(guest, primary)
        assert secondary.stop() == 0
        files = {alpha: (".json", ".changes"), beta: (".json", ".journal", ".sessions", ".changes")}
        for host, suffixes in files.items():
            for suffix in suffixes:
                with newer(host, suffix):
                    for command in OVERRIDES:
                        done = host.call(*command)
                        assert (done.returncode, REFUSAL in done.stdout) == (StateError.exit_code, True), done.stdout
                    with pytest.raises(AssertionError, match=REFUSAL):  # which has the log of the failed boot
                        host.boot()

        beta.start_secondary()
        alpha.boot()
        alpha.write("current")
        for suffix in files[beta][1:]:
            with newer(beta, suffix):
                assert REFUSAL in alpha.try_protect(beta).tail()
        alpha.shut_down(alpha.protect(beta))
        assert beta.volume.read_bytes() == alpha.volume.read_bytes()
