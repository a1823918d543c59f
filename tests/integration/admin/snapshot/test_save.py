"""`checkpointd save`: the image against the replay oracle, and the resulting state of the guest and the file."""

from __future__ import annotations

import json
import os
import resource
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd import native
from checkpointd.admin.snapshot.save import AfterSave, SaveOptions, SaveResult, run_save
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo, SavedConfig
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.domain import EmbeddedDomain
from checkpointd.hypervisor.embedded.records import GuestContext
from checkpointd.util.errors import HypervisorError, ProtectionLostError, StateError, StreamError, UsageError
from checkpointd.wire.stream.file_io import read_chunks
from checkpointd.wire.stream.verify import Shape, verify
from deploy.demos.kv import UdpTransport
from deploy.demos.proof import Snapshot, read_guest
from tests.support.oracles.rebuild import rebuild
from tests.support.rigs.embedded_guests import Side, capture, client_of
from tests.support.rigs.host_processes import PATIENCE, wait_exit, wait_step

pytestmark = pytest.mark.slow


def nothing(done: int, total: int) -> None:
    pass


@pytest.fixture
def run_dir(tmp_path: Path) -> Path:
    return tmp_path


@pytest.fixture
def save(run_dir: Path) -> Callable[..., SaveResult]:
    """Return a function that saves to guest.save in `run_dir`. It takes the fields of SaveOptions, and `progress`."""

    def run(info: DomainInfo, progress: Callable[[int, int], None] = nothing, **options: Any) -> SaveResult:
        options = {"target": str(run_dir / "guest.save"), "guest": info.name, **options}
        return run_save(SaveOptions(run_dir=run_dir, **options), progress)

    return run


def read(path: Path, info: DomainInfo) -> tuple[Snapshot, int]:
    """The image in a file and the guest's step in it; the caller closes it."""
    snapshot = Snapshot(info.nr_pfns)
    built = rebuild(read_chunks(str(path)), native.address_of(snapshot.image), info.nr_pfns)
    snapshot.populated = native.Bitmap.from_bytes(info.nr_pfns, built.populated)
    snapshot.devices = built.devices
    return snapshot, GuestContext.parse(built.context).step


def same_as_oracle(path: Path, info: DomainInfo, side: Side) -> int:
    """Assert that the image matches the oracle, and return its step."""
    snapshot, step = read(path, info)
    try:
        verdict = snapshot.against([side.log(info)], step)
    finally:
        snapshot.close()
    assert verdict.equal, verdict.difference
    assert verdict.pages > 0
    return step


def left(directory: Path) -> list[str]:
    """List all files, including hidden temporary ones."""
    return sorted(path.name for path in directory.iterdir() if path.is_file())


@pytest.mark.representative
def test_save_running_guest_matches_oracle(
    primary: Side, save: Callable[..., SaveResult], run_dir: Path, transports: list[UdpTransport]
) -> None:
    info = primary.guest(pages=2048)
    client = client_of(info, transports)
    written = []

    def work(done: int, total: int) -> None:
        written.append(client.incr("n").step)

    saved = save(info, work, arena=1 << 20)  # small enough to need several pre-copy iterations
    path = run_dir / "guest.save"
    step = same_as_oracle(path, info, primary)
    assert len(written) > 2
    assert step >= written[-1], "what was done before the pause is in the image"
    assert client.incr("n").step > step, "the guest keeps running"
    assert saved.nbytes == path.stat().st_size
    assert saved.pause_ns > 0
    assert path.stat().st_mode & 0o777 == 0o600
    report = verify(read_chunks(str(path)))
    assert report.ok, report.findings
    assert (report.shape, report.closed, report.notes) == (Shape.PLAIN, True, 0)
    assert left(run_dir) == ["guest.save"]
    data = path.read_bytes()
    config_length = int.from_bytes(data[48:52], "little")
    assert json.loads(data[52 : 52 + config_length - 1])["checkpointd"]["uuid"] == info.uuid


def test_save_with_pause_leaves_guest_in_saved_state(
    primary: Side, save: Callable[..., SaveResult], run_dir: Path
) -> None:
    info = primary.guest("dirty:200@50", pages=1024)
    save(info, after=AfterSave.PAUSE)
    view = toolstack.query(info)
    step = same_as_oracle(run_dir / "guest.save", info, primary)
    assert (view.paused, view.step, view.engine) == (True, step, False)
    now, _ = read_guest(primary.hypervisor, info.domid)
    then, _ = read(run_dir / "guest.save", info)
    assert bytes(now.image) == bytes(then.image)
    assert now.bitmap() == then.bitmap()
    now.close()
    then.close()
    toolstack.unpause(info)
    wait_step(info, step + 1)


def test_save_with_destroy_destroys_guest(primary: Side, save: Callable[..., SaveResult], run_dir: Path) -> None:
    info = primary.guest("dirty:200@50", pages=1024)
    save(info, after=AfterSave.DESTROY)
    wait_exit(info.host.pid)
    assert primary.hypervisor.domains() == []
    same_as_oracle(run_dir / "guest.save", info, primary)


def test_save_failed_destroy_leaves_guest_paused(
    primary: Side, save: Callable[..., SaveResult], run_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "checkpointd.hypervisor.embedded.hypervisor.EmbeddedHypervisor.destroy",
        Mock(side_effect=HypervisorError("it hangs")),
    )
    info = primary.guest("dirty:200@50", pages=1024)
    with pytest.raises(HypervisorError, match="it hangs"):
        save(info, after=AfterSave.DESTROY)
    view = toolstack.query(info)
    assert view.paused
    assert view.step == same_as_oracle(run_dir / "guest.save", info, primary)


def test_save_guest_grown_beyond_configuration_fails(
    primary: Side, save: Callable[..., SaveResult], run_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No domain could be built from the image, and the guest would be gone."""
    info = primary.guest("dirty:200@50", pages=1024)
    monkeypatch.setattr(EmbeddedDomain, "configuration", lambda _: SavedConfig("{}", 100))
    with pytest.raises(HypervisorError, match=r"has grown .* Save the guest again"):
        save(info, after=AfterSave.DESTROY)
    assert left(run_dir) == []
    assert not toolstack.query(info).paused


def test_save_omits_ballooned_out_pages(primary: Side, save: Callable[..., SaveResult], run_dir: Path) -> None:
    info = primary.guest(pages=1024)
    out = list(range(600, 800))
    given = toolstack.balloon_out(info, out)  # the guest keeps the pages of its program
    assert given
    save(info)
    snapshot, _ = read(run_dir / "guest.save", info)
    assert sum(pfn not in snapshot.populated for pfn in out) == given
    snapshot.close()
    same_as_oracle(run_dir / "guest.save", info, primary)


# -- failures -------------------------------------------------------------------------------------


@pytest.fixture
def small_files() -> Iterator[Callable[[int], None]]:
    """Limit the size of files that this process writes, to simulate a full disk."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    yield lambda nbytes: resource.setrlimit(resource.RLIMIT_FSIZE, (nbytes, before[1]))
    resource.setrlimit(resource.RLIMIT_FSIZE, before)


@pytest.mark.representative
@pytest.mark.parametrize("after", AfterSave)
def test_save_to_full_disk_leaves_no_file_and_running_guest(
    primary: Side, save: Callable[..., SaveResult], run_dir: Path, small_files: Callable[[int], None], after: AfterSave
) -> None:
    info = primary.guest("dirty:20@50", pages=1024)
    small_files(1024 * PAGE_SIZE // 2)
    with pytest.raises(StreamError, match="cannot be written: File too large"):
        save(info, after=after)
    assert left(run_dir) == []
    wait_step(info, toolstack.query(info).step + 2)


def test_save_failure_after_final_pause_resumes_guest(
    primary: Side, save: Callable[..., SaveResult], run_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worst case: everything is copied, the guest is suspended, and then fsync fails."""
    info = primary.guest("dirty:20@50", pages=1024)
    standing = []

    def full(descriptor: int) -> None:
        standing.append(toolstack.query(info).step)
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(StreamError, match="No space left"):
        save(info, after=AfterSave.DESTROY)
    assert left(run_dir) == []
    wait_step(info, standing[0] + 2)


def test_save_with_high_dirty_rate_fails_and_guest_keeps_running(
    primary: Side, save: Callable[..., SaveResult], run_dir: Path
) -> None:
    info = primary.guest("dirty:900@1000", pages=1024)

    def outrun(done: int, total: int) -> None:
        wait_step(info, toolstack.query(info).step + 900)  # a step is a page

    with pytest.raises(ProtectionLostError, match="larger --checkpoint-buffer"):
        save(info, outrun, arena=1 << 20)
    assert left(run_dir) == []
    wait_step(info, toolstack.query(info).step + 2)
    save(info, arena=4 << 20)  # as large as the guest: always enough
    same_as_oracle(run_dir / "guest.save", info, primary)


def test_save_of_ending_guest_leaves_no_file(primary: Side, save: Callable[..., SaveResult], run_dir: Path) -> None:
    info = primary.guest(pages=1024)
    with pytest.raises(HypervisorError, match="The guest has ended"):
        save(info, lambda done, total: wait_exit(info.host.pid, signal.SIGKILL), arena=1 << 20)
    assert left(run_dir) == []


@pytest.fixture(params=[signal.SIGTERM, signal.SIGHUP], ids=str)
def deadly(request: pytest.FixtureRequest) -> Iterator[signal.Signals]:
    """Let the signal end a process, also where it is ignored, as SIGHUP is under nohup."""
    number: signal.Signals = request.param
    before = signal.signal(number, signal.SIG_DFL)
    yield number
    assert signal.getsignal(number) is signal.SIG_DFL, "as it was before"
    signal.signal(number, before)


def test_save_interrupted_by_signal_leaves_no_file_and_running_guest(
    primary: Side, save: Callable[..., SaveResult], run_dir: Path, deadly: signal.Signals
) -> None:
    info = primary.guest("dirty:20@50", pages=1024)
    with pytest.raises(SystemExit) as ended:
        save(info, lambda done, total: os.kill(os.getpid(), deadly), arena=1 << 20)
    assert ended.value.code == 128 + deadly
    assert left(run_dir) == []
    wait_step(info, toolstack.query(info).step + 2)


@pytest.mark.representative
def test_save_replaces_existing_file_only_with_force(
    primary: Side, save: Callable[..., SaveResult], run_dir: Path
) -> None:
    info = primary.guest()
    path = run_dir / "guest.save"
    path.write_bytes(b"LibxlFmt of an earlier save")
    with pytest.raises(UsageError, match="--force"):
        save(info)
    assert path.read_bytes() == b"LibxlFmt of an earlier save"
    save(info, force=True)
    same_as_oracle(path, info, primary)


def test_save_keeps_a_file_that_appears_meanwhile(
    primary: Side, save: Callable[..., SaveResult], run_dir: Path
) -> None:
    def create(done: int, total: int) -> None:
        path.write_bytes(content)

    info, path = primary.guest(), run_dir / "guest.save"
    for force, content in ((False, b"LibxlFmt of another save"), (True, b"a volume")):
        with pytest.raises(UsageError, match="is kept"):
            save(info, create, force=force, after=AfterSave.DESTROY)
        assert path.read_bytes() == content
        path.unlink()


def test_save_checks_free_space_first(
    primary: Side, save: Callable[..., SaveResult], run_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    info = primary.guest(pages=2048)
    real = os.statvfs(run_dir)
    fields = list(real)
    fields[4] = (4 << 20) // real.f_frsize  # f_bavail
    monkeypatch.setattr(os, "statvfs", lambda path: os.statvfs_result(fields))
    with pytest.raises(StateError, match=r"has \d MiB free, .* takes about 8 MiB"):
        save(info)
    assert not toolstack.query(info).engine


# -- the command ----------------------------------------------------------------------------------


def test_save_to_stdout_writes_stream(primary: Side, run_dir: Path) -> None:
    info = primary.guest(pages=1024)
    done = subprocess.run(
        [
            *(sys.executable, "-m", "checkpointd.cli.main"),
            *("save", "--domid", str(info.domid), "--run-dir", str(run_dir), "-"),
        ],
        capture_output=True,
        timeout=PATIENCE,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert b"was suspended for" in done.stderr
    assert verify([done.stdout]).ok
    (run_dir / "out").write_bytes(done.stdout)
    same_as_oracle(run_dir / "out", info, primary)


def test_save_to_pipe_with_destroy_is_refused(primary: Side, save: Callable[..., SaveResult]) -> None:
    info = primary.guest(pages=16)
    with pytest.raises(UsageError, match="--destroy needs a file"):
        save(info, target="-", after=AfterSave.DESTROY)
    assert primary.hypervisor.find(uuid=info.uuid) == info


def test_save_to_zst_compresses(primary: Side, save: Callable[..., SaveResult], run_dir: Path) -> None:
    info = primary.guest(pages=1024)
    path = run_dir / "guest.save.zst"
    saved = save(info, target=str(path))
    assert path.stat().st_size < saved.nbytes // 2
    same_as_oracle(path, info, primary)


def test_save_of_attached_guest_is_refused(primary: Side, save: Callable[..., SaveResult]) -> None:
    info = primary.guest()
    domain = primary.hypervisor.attach(info.domid)
    try:
        with pytest.raises(HypervisorError, match="engine"):
            save(info)
        capture(domain)
    finally:
        domain.close()
