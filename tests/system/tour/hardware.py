"""The hardware test passes, and detects a planted bug that leaves the output unbuffered.

These steps follow docs/guide/hardware-test.md.
"""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.docs.examples import code_block
from tests.support.lab.paths import GUEST_NET
from tests.support.lab.switch import CLIENT, REMOTE_NET
from tests.support.tour.plan import step
from tests.support.tour.site import LIMIT, Host, Site, log, until
from tests.system.tour.installation import cluster
from tests.system.tour.procedures import metric

ADDRESS = f"{GUEST_NET}.50"
# The values that a reader replaces. The lab's router is the gateway.
EXAMPLES = {"xenbr0": "guests", "192.0.2.50": ADDRESS, "192.0.2.254": CLIENT, "--standby beta": "--standby b"}
BUFFER = "/usr/lib/python3/dist-packages/checkpointd/devices/net/buffer.py"
ACKED = "epoch_ack_seconds_count"
HANG_TIMEOUT = 180  # s of the wall clock after which the client closes a connection that is expected to hang


def commands(text: str) -> list[tuple[str, str]]:
    """Return the machine and the command of each line in the page's code block that contains `text`."""
    block = code_block("guide/hardware-test.md", text)
    for example, value in EXAMPLES.items():
        block = block.replace(example, value)
    return re.findall(r"(?m)^(\w+)# +(.*)$", block)


def follow(site: Site, text: str) -> None:
    for machine, command in commands(text):
        if command.startswith("xl create"):  # see installation.PVH
            site.a.run(f"""echo 'tsc_mode = "native"' >>{command.split()[-1]}""")
        {"alpha": site.a, "beta": site.b}[machine].run(command.replace("ssh beta", f"ssh {site.b.address}"))


def protect_test_guest(site: Site) -> None:
    site.client.close()
    site.a.run("xl destroy web")  # it would only take time
    site.owner = None
    site.wire.run("ip", "route", "add", ADDRESS, "via", f"{REMOTE_NET}.1", "rto_min", "4s")
    follow(site, "create-guest")


class Client:
    """The page's client, whose output is logged."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.output, self._process = "", process
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        for line in self._process.stdout or ():
            log(f"client: {line}")
            self.output += line

    def wait_ready(self) -> None:
        until(lambda: "Ready" in self.output or not self._reader.is_alive(), "the client's start")
        assert "Ready" in self.output

    def finish(self) -> int:
        """Press Enter, and return the exit code."""
        print(file=self._process.stdin, flush=True)
        self._reader.join(3 * LIMIT)
        return self._process.wait(LIMIT)


@contextmanager
def client(site: Site, survivor: Host, timeout: float) -> Iterator[Client]:
    """Run the client's commands behind the lab's router. There, `alpha` is the shared ssh connection to `survivor`."""
    (_, copy), (_, start) = commands("client.py")
    ssh = shlex.join(survivor.machine.ssh_command())
    with tempfile.TemporaryDirectory() as directory:
        scripts = {"ssh": f'shift; PATH=/usr/bin exec {ssh} "$@"', "scp": 'ssh alpha cat "${1#*:}" >"$2/${1##*/}"'}
        for name, script in scripts.items():
            Path(directory, name).write_text(f"#!/bin/sh\n{script}\n")
            Path(directory, name).chmod(0o755)
        script = f"cd {directory}; PATH=$PWD:$PATH; {copy}; exec {start} --timeout {timeout}"
        with site.wire.start("sh", "-ec", script) as process:
            try:
                (started := Client(process)).wait_ready()
                yield started
            finally:
                process.kill()


def cut_power(site: Site, owner: Host, standby: Host) -> None:
    """Cut the power just after a reply, as Site.cut_power() does, and wait until the guest runs on the standby."""

    def wait_frame(host: Host, pattern: bytes) -> None:
        site.wire.forget()
        site.wire.wait(lambda frame: frame.host == host.name and bool(re.search(pattern, frame.data)), LIMIT, "a frame")

    wait_frame(owner, rb"\d\n\0*\Z")
    with standby.logs("hwtest: Failover from"):
        owner.machine.pull_plug()
        log(f"{owner.name}: power failure")
    wait_frame(standby, b"beacon")


@step(after=cluster)
def hardware_test(site: Site) -> None:
    """The commands of "Test your hardware" end with the verdict `PASSED`, and remove the guest."""
    protect_test_guest(site)
    with client(site, site.a, LIMIT) as running:
        follow(site, "switchover")
        cut_power(site, site.b, site.a)
        assert running.finish() == 0
    assert re.search(r"Latency while protected: median \d.*\nInterruptions: \d.*\nPASSED", running.output)
    site.b.power_on()
    follow(site, "diagnose")
    for part, text in {"check": "^ok ", "metrics": "^checkpointd_epoch_pause", "hardware": "Model name"}.items():
        site.a.run(f"tar xzOf checkpointd-*.tar.gz --wildcards '*/{part}.txt' | grep -c '{text}'")
    follow(site, "unprotect")
    for host in (site.a, site.b):
        assert "hwtest" not in host.run("xl list; ls /srv/xen")
    assert not json.loads(site.a.checkpointd("status --json"))["guests"]


@step(after=cluster)
def hardware_test_unbuffered(site: Site) -> None:
    """With a planted bug that leaves the output unbuffered, the verdict of "Test your hardware" is `FAILED`."""
    # The buffer then finds no interface to redirect.
    site.a.run(f"grep '^def _indices' {BUFFER}; echo '_indices = lambda names: dict()' >>{BUFFER}")
    protect_test_guest(site)
    with client(site, site.b, HANG_TIMEOUT) as running:  # the switchover and the drill would only take time
        # No reply causes a checkpoint. A failover to one that predates the connection would only reset that.
        acked = metric(site.a, ACKED)
        until(lambda: metric(site.a, ACKED) >= acked + 2, "a checkpoint with the client's connection")
        cut_power(site, site.a, site.b)
        assert running.finish() == 1
    assert "FAILED: The guest has lost state that the client has seen" in running.output
