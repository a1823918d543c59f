"""A real Prometheus server, unpacked from Debian's package, with the dashboard and alert rules of deploy/."""

from __future__ import annotations

import fcntl
import json
import os
import platform
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from checkpointd.demo.ports import free_port
from checkpointd.util.closing import Closing
from tests.support import ROOT

DEPLOY = ROOT / "deploy"
UNPACKED = ROOT / ".state" / "prometheus"
START = 60.0  # s until Prometheus is ready, on a busy machine
HTTP_TIMEOUT = 10.0  # s


class MissingError(Exception):
    """Prometheus is not installed and cannot be downloaded."""


def program(name: str) -> str:
    """Return the path of `prometheus` or `promtool`: from PATH, or else from Debian's package.

    The package is only unpacked, because installing it would start a server on this machine.
    """
    if found := shutil.which(name):
        return found
    unpacked = UNPACKED / "usr" / "bin" / name
    UNPACKED.parent.mkdir(exist_ok=True)
    with (UNPACKED.parent / "prometheus.lock").open("w") as lock:  # several test processes may download it concurrently
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not unpacked.exists():
            _fetch()
    return str(unpacked)


def _fetch() -> None:
    fresh = UNPACKED.with_name(f"prometheus.{platform.machine()}")
    shutil.rmtree(fresh, ignore_errors=True)
    fresh.mkdir()
    as_root = [] if os.geteuid() == 0 else ["sudo", "-n"]
    try:
        try:
            _run(fresh, "apt-get", "download", "prometheus")
        except subprocess.CalledProcessError:  # a fresh machine has no package lists yet
            _run(fresh, *as_root, "apt-get", "update")
            _run(fresh, "apt-get", "download", "prometheus")
        (package,) = fresh.glob("prometheus_*.deb")
        _run(fresh, "dpkg-deb", "--extract", str(package), ".")
        package.unlink()
    except (OSError, subprocess.CalledProcessError) as error:
        output = getattr(error, "output", None) or error
        raise MissingError(
            f"put `prometheus` and `promtool` on the PATH; fetching Debian's failed: {output}"
        ) from error
    shutil.rmtree(UNPACKED, ignore_errors=True)
    fresh.rename(UNPACKED)


def _run(where: Path, *command: str) -> None:
    subprocess.run(command, cwd=where, check=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


class Prometheus(Closing):
    """Scrapes `hosts` (agent addresses by host name) until it is closed."""

    def __init__(self, directory: Path, hosts: Mapping[str, str], scrape: int) -> None:
        """`scrape`: s between two scrapes, and between two evaluations of the rules."""
        directory.mkdir()
        self.url = f"http://127.0.0.1:{free_port()}"
        consoles = directory / "consoles"
        shutil.copytree(DEPLOY / "prometheus" / "consoles", consoles)  # follows the symlink, as an installation does
        config = {
            "global": {"scrape_interval": f"{scrape}s", "evaluation_interval": f"{scrape}s"},
            "rule_files": [str(DEPLOY / "prometheus" / "alerts.yml")],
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
        self._log = directory / "log"
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [
                    program("prometheus"),
                    f"--config.file={file}",
                    f"--storage.tsdb.path={directory / 'data'}",
                    f"--web.listen-address={self.url.removeprefix('http://')}",
                    f"--web.console.templates={consoles}",
                    f"--web.console.libraries={consoles}",
                ],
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
                raise AssertionError(f"Prometheus did not start:\n{self._log.read_text()}")
            time.sleep(0.05)

    def close(self) -> None:
        self._process.kill()
        self._process.wait()

    def get(self, path: str, **parameters: str | float) -> str:
        """Raises OSError."""
        with urllib.request.urlopen(f"{self.url}/{path}?{urlencode(parameters)}", timeout=HTTP_TIMEOUT) as response:
            return str(response.read().decode())

    def query(self, expression: str) -> list[dict[str, Any]]:
        """Return the instant vector. Each sample has `metric` (labels) and `value` (timestamp and number)."""
        found: list[dict[str, Any]] = json.loads(self.get("api/v1/query", query=expression))["data"]["result"]
        return found

    def firing(self) -> dict[str, dict[str, Any]]:
        """Return the firing alerts by name."""
        alerts = json.loads(self.get("api/v1/alerts"))["data"]["alerts"]
        return {alert["labels"]["alertname"]: alert for alert in alerts if alert["state"] == "firing"}
