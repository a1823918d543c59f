"""Measures real clients of nginx, PostgreSQL and sshd behind the output buffer and the scheduler of network.py.

The servers are those of the lab's database guest. They run natively, in a chroot of a copy of its file system.
"""

from __future__ import annotations

import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path

from tests.bench import clients, network
from tests.bench.engine import BenchError
from tests.bench.results import Goal, Measurement, Spread
from tests.bench.runner import Size
from tests.support.harness.processes import until
from tests.support.lab import database, requirements
from tests.support.lab.paths import LabError, Place
from tests.support.measurement.host_info import HostInfo
from tests.support.rigs.network import CLIENT, GUEST, Network

TEXT = "HTTPS, PostgreSQL and SSH clients, if a checkpoint takes 12 ms; builds the lab's database guest"

# Consecutive operations by default, and at the fixed interval, where they take longer and vary less.
SIZES = {Size.SMALL: (1, 1), Size.FULL: (15, 3)}
FIXED = "100 ms"
BOOT = "mount -o loop drive root && mount --rbind /dev root/dev && exec chroot root /usr/local/sbin/begin"
# Runs in the guest, after clients.PREPARE.
PREPARE = f"""
head -c 32MiB /dev/urandom >32MiB
echo 'hostssl all all {CLIENT}/32 scram-sha-256' >>/etc/postgresql/15/main/pg_hba.conf
postgres psql -c "ALTER USER postgres PASSWORD 'bench'" -c 'ALTER SYSTEM SET ssl = on' -c 'SELECT pg_reload_conf()'
"""
DATABASE = f"postgresql://postgres:bench@{GUEST}/postgres?sslmode=require"


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    many, few = SIZES[size]
    try:
        clients.install()
        place = Place.open()
        with tempfile.TemporaryDirectory() as name, network.namespaces() as net, _servers(net, place, Path(name)):
            for what, script, goal in _operations(place, Path(name)):
                default, fixed = _latency(net, "default", script, many), _latency(net, FIXED, script, few)
                yield Measurement(what, "ms", default, f"every {FIXED}", fixed, goal=Goal(goal))
    except LabError as error:
        raise BenchError(str(error)) from error


def _operations(place: Place, directory: Path) -> Iterator[tuple[str, str, int]]:
    """Yield the description of each operation, its client's script, and its goal in ms."""
    yield "HTTPS, 10 kB on a new connection", clients.https(f"https://{GUEST}/10kB", 1), 75
    yield "TPC-B by statement", clients.pgbench("statements", DATABASE, 1), 120
    yield "psql with TLS and SCRAM", clients.repeated(f"psql --no-psqlrc -c SELECT '{DATABASE}'"), 220
    yield "SSH login", clients.repeated(shlex.join([*database.ssh(place, GUEST), "true"])), 450
    for mib, goal in ((1, 250), (32, 1000)):
        yield f"download of {mib} MiB", clients.https(f"https://{GUEST}/{mib}MiB", 1), goal
        (directory / "upload").write_bytes(bytes(mib << 20))
        upload = f"{clients.CURL} -H Expect: -T {shlex.quote(str(directory))}/upload https://{GUEST}/upload"
        yield f"upload of {mib} MiB", clients.repeated(upload), goal


def _latency(net: Network, pace: str, script: str, operations: int) -> Spread:
    """Return the ms that the operations of one client take."""
    start = partial(net.client.start, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    with network.held(net, network.PACES[pace]), clients.Clients(start, script, 1) as client:
        (starts,) = client.wait(operations)
    return Spread.of([1000 * (end - begin) for begin, end in pairwise(starts)])


@contextmanager
def _servers(net: Network, place: Place, directory: Path) -> Iterator[None]:
    """Run the database guest's programs in the guest's namespace during the block."""
    image = database.ensure(place, partial(print, file=sys.stderr))
    requirements.run("cp", "--sparse=always", image, directory / "drive")
    requirements.run("resize2fs", "-f", directory / "drive", "1G")  # for the tables and the downloads
    (directory / "root").mkdir()
    for host in (net.guest, net.client):  # this machine's default may differ from Linux's
        host.ip(f"{network.ROUTE} congctl cubic")
    log = directory / "log"
    command = ("unshare", "--mount", "--ipc", "--pid", "--kill-child", "sh", "-c", BOOT)
    with log.open("w") as file, net.guest.start(*command, cwd=directory, stdout=file, stderr=file) as init:
        try:
            until(lambda: init.poll() is not None or "ready to accept" in log.read_text(), "PostgreSQL to start")
            if init.returncode is not None:
                raise LabError(f"the guest's servers have not started: {log.read_text()}")
            with net.client.entered():
                requirements.run(*database.ssh(place, GUEST), clients.PREPARE.read_text() + PREPARE)
            yield
        finally:
            init.kill()
