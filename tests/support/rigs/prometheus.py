"""A real Prometheus server, unpacked from Debian's package, with the dashboard and alert rules of deploy/."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import time
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode

import pytest

from checkpointd.util.closing import Closing
from deploy.demos.ports import free_port
from deploy.demos.rig import Rig
from deploy.runbook_html import page
from tests.support import ROOT

DEPLOY = ROOT / "deploy"
RULES = DEPLOY / "prometheus" / "alerts.yml"
UNPACKED = ROOT / ".state" / "prometheus"
START = 60.0  # s until a server is ready, on a busy machine
HTTP_TIMEOUT = 60.0  # s
FIRST_DOMID = 4


def program(name: str) -> str:
    """Return the path of a program of Prometheus, in PATH or where deploy/setup unpacks it, or skip the test."""
    found = shutil.which(name) or shutil.which(name, path=UNPACKED / "usr/bin")
    if not found:
        pytest.skip(f"needs {name}: run deploy/setup --test")
    return found


def promtool(*arguments: str) -> None:
    """Run promtool, which must succeed."""
    done = subprocess.run([program("promtool"), *arguments], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


class Server(Closing):
    """Prometheus or Alertmanager on a free port, with its log in `directory`. It is ready once this returns."""

    def __init__(self, directory: Path, name: str, *arguments: str) -> None:
        self.address = f"127.0.0.1:{free_port()}"
        self.url = f"http://{self.address}"
        self.log = directory / "log"
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(
                [program(name), f"--web.listen-address={self.address}", *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )
        deadline = time.monotonic() + START
        while True:
            with suppress(OSError):
                self.get("-/ready")
                return
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.close()
                raise AssertionError(f"{name} did not start:\n{self.log.read_text()}")
            time.sleep(0.05)

    def close(self) -> None:
        self._process.kill()
        self._process.wait()

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Stop the process meanwhile. Connections are accepted, and get no reply."""
        self._process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def get(self, path: str, **parameters: str | float) -> str:
        """Raises OSError."""
        try:
            with urllib.request.urlopen(f"{self.url}/{path}?{urlencode(parameters)}", timeout=HTTP_TIMEOUT) as response:
                return str(response.read().decode())
        except HTTPError as error:
            error.close()
            raise


class Prometheus(Server):
    """Scrapes `hosts` (agent addresses by host name) until it is closed."""

    def __init__(self, directory: Path, hosts: Mapping[str, str], scrape: int, alertmanager: str = "") -> None:
        """`scrape`: s between two scrapes, and between two evaluations of the rules. `alertmanager`: its address."""
        directory.mkdir()
        consoles = directory / "consoles"
        shutil.copytree(DEPLOY / "prometheus" / "consoles", consoles)  # follows the symlink, as an installation does
        (consoles / "checkpointd-runbook.html").write_text(page(), encoding="utf-8")
        config = {
            "global": {"scrape_interval": f"{scrape}s", "evaluation_interval": f"{scrape}s"},
            "rule_files": [str(RULES)],
            "alerting": {"alertmanagers": [{"static_configs": [{"targets": [alertmanager]}]}] if alertmanager else []},
            "scrape_configs": [
                {
                    "job_name": "checkpointd",
                    "static_configs": [
                        {"targets": [address], "labels": {"instance": name}} for name, address in hosts.items()
                    ],
                }
            ],
        }
        file = directory / "prometheus.yml"
        file.write_text(json.dumps(config))  # JSON is valid YAML
        super().__init__(
            directory,
            "prometheus",
            f"--config.file={file}",
            f"--storage.tsdb.path={directory / 'data'}",
            f"--web.console.templates={consoles}",
            f"--web.console.libraries={consoles}",
        )

    def query(self, expression: str) -> list[dict[str, Any]]:
        """Return the instant vector. Each sample has `metric` (labels) and `value` (timestamp and number)."""
        found: list[dict[str, Any]] = json.loads(self.get("api/v1/query", query=expression))["data"]["result"]
        return found

    def firing(self) -> dict[str, dict[str, Any]]:
        """Return the firing alerts by name."""
        alerts = json.loads(self.get("api/v1/alerts"))["data"]["alerts"]
        return {alert["labels"]["alertname"]: alert for alert in alerts if alert["state"] == "firing"}


class ScrapedPair(Closing):
    """Host a replicates its guests to host b. Prometheus scrapes only their agents."""

    def __init__(self, directory: Path, guests: tuple[str, ...], *, scrape: int, alertmanager: str = "") -> None:
        """`scrape` and `alertmanager`: see Prometheus."""
        with ExitStack() as stack:
            a, b = (stack.enter_context(Rig(directory / name)) for name in "ab")
            self.a, self.b, a.ports = a, b, b.ports
            agents = {host.name: f"127.0.0.1:{free_port()}" for host in (a, b)}
            for host in (a, b):
                host.start("agent", "agent", "--metrics", agents[host.name]).ready()
            # The daemons run on one machine, so they share a key pair. A state directory has only one agent.
            b.environment["CHECKPOINTD_STATE_DIR"] = str(a.state_dir)
            b.secondary().ready()
            self.addresses = {name: f"127.0.0.1:{Rig.udp_port()}" for name in guests}
            self.primaries = {}
            for domid, (name, address) in enumerate(self.addresses.items(), FIRST_DOMID):
                a.guest_is_up(a.guest(domid, "--name", name, "--listen", address, "--memory", "8MiB", "--disk", "1MiB"))
                self.primaries[name] = a.primary(domid)
            for engine in self.primaries.values():
                engine.state("protected")
            self.prometheus = stack.enter_context(Prometheus(directory / "prometheus", agents, scrape, alertmanager))
            self._stack = stack.pop_all()

    def close(self) -> None:
        self._stack.close()
