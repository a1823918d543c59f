"""A headless Chromium, controlled through WebDriver."""

from __future__ import annotations

import base64
import json
import os
import shutil
import signal
import subprocess
import urllib.request
from pathlib import Path
from typing import Any

from checkpointd.util.closing import Closing
from deploy.demos.ports import free_port

HTTP_TIMEOUT = 120.0  # s; includes the browser's start on a busy machine
OPTIONS = ("--headless", "--disable-gpu", "--hide-scrollbars", "--disable-component-update")


class Browser(Closing):
    """One window of `width` by `height` pixels, with its profile in `directory`. Methods raise OSError."""

    def __init__(self, directory: Path, width: int, height: int) -> None:
        driver, port = shutil.which("chromedriver"), free_port()
        assert driver, "this test needs a browser: apt-get install chromium-driver"
        self._url = f"http://127.0.0.1:{port}"
        self._driver = subprocess.Popen([driver, f"--port={port}"], stdout=subprocess.PIPE, process_group=0)
        options = {
            "args": [*OPTIONS, f"--user-data-dir={directory}", *(["--no-sandbox"] if os.geteuid() == 0 else [])],
            "mobileEmulation": {"deviceMetrics": {"width": width, "height": height, "pixelRatio": 1, "mobile": False}},
        }
        try:
            assert any(b"started successfully" in line for line in self._driver.stdout or ())
            session = self._call("session", capabilities={"alwaysMatch": {"goog:chromeOptions": options}})
        except BaseException:
            self.close()
            raise
        self._url += f"/session/{session['sessionId']}"

    def open(self, url: str) -> None:
        self._call("url", url=url)

    def evaluate(self, script: str) -> Any:
        """Run the body of a JavaScript function in the page, and return its result."""
        return self._call("execute/sync", script=script, args=[])

    def screenshot(self, path: Path) -> None:
        path.write_bytes(base64.b64decode(self._call("screenshot")))

    def close(self) -> None:
        with self._driver:
            os.killpg(self._driver.pid, signal.SIGKILL)

    def _call(self, command: str, **parameters: object) -> Any:
        body = json.dumps(parameters).encode() if parameters else None
        with urllib.request.urlopen(f"{self._url}/{command}", body, HTTP_TIMEOUT) as response:
            return json.load(response)["value"]
