"""Debian's Alertmanager, with the routes and inhibit rules of deploy/."""

from __future__ import annotations

import itertools
import json
import threading
import time
import urllib.request
from collections.abc import Collection
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, TypeAlias

from tests.support.harness.processes import until
from tests.support.rigs.prometheus import DEPLOY, HTTP_TIMEOUT, Server

CONFIG = DEPLOY / "prometheus" / "alertmanager.yml"
PAGE, WARNING = "checkpointd-page", "checkpointd-warning"  # the receivers

Labels: TypeAlias = frozenset[tuple[str, str]]  # of one alert


def title(labels: dict[str, str] | Labels) -> str:
    """Return the short name of an alert with its subject, such as "HostDown alpha"."""
    known = dict(labels)
    subject = next((known[name] for name in ("domain", "host", "instance", "code") if name in known), "")
    return f"{known['alertname'].removeprefix('Checkpointd')} {subject}".rstrip()


@dataclass(frozen=True)
class Notification:
    receiver: str
    alerts: list[dict[str, Any]]  # as in the webhook's body
    time: float  # time.monotonic() at its arrival

    @property
    def titles(self) -> set[str]:
        return {title(alert["labels"]) for alert in self.alerts}


class Alertmanager(Server):
    """Only the receivers differ from the shipped file. They are webhooks that append to `notifications`. Like mail,
    they get no notification about resolved alerts.
    """

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.notifications: list[Notification] = []
        self._firing: set[Labels] = set()
        self._markers = itertools.count()
        received = self.notifications

        class Webhook(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                received.append(Notification(body["receiver"], body["alerts"], time.monotonic()))
                self.send_response(200)
                self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        self._webhook = HTTPServer(("127.0.0.1", 0), Webhook)
        threading.Thread(target=self._webhook.serve_forever, args=(0.01,), daemon=True).start()
        hook = {"url": f"http://127.0.0.1:{self._webhook.server_port}/", "send_resolved": False}
        receivers = [{"name": name, "webhook_configs": [hook]} for name in (PAGE, WARNING)]
        routing = CONFIG.read_text().partition("\nreceivers:")[0]
        file = directory / "alertmanager.yml"
        file.write_text(f"{routing}\nreceivers: {json.dumps(receivers)}\n")
        super().__init__(
            directory,
            "prometheus-alertmanager",
            f"--config.file={file}",
            f"--storage.path={directory / 'data'}",
            "--cluster.listen-address=",
        )

    def close(self) -> None:
        super().close()
        self._webhook.shutdown()
        self._webhook.server_close()

    @property
    def pages(self) -> list[Notification]:
        return [each for each in self.notifications if each.receiver == PAGE]

    def route(self, firing: Collection[Labels]) -> dict[Labels, set[Labels]]:
        """Replace the firing alerts. Return those that would page, by the labels of their group.

        Alertmanager processes alerts in order, but after its reply. So two markers follow them, of which one inhibits
        the other.
        """
        uuid = f"marker{next(self._markers)}"
        markers = [{"alertname": f"Checkpointd{name}", "uuid": uuid} for name in ("SplitBrain", "GuestMissing")]
        ended = {"startsAt": "2000-01-01T00:00:00Z"}
        now = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(instant := time.time())) + f"{instant % 1:.6f}Z"[1:]
        alerts = [
            *({"labels": dict(each), **ended, "endsAt": now} for each in self._firing - set(firing)),
            *({"labels": dict(each)} for each in set(firing) - self._firing),
            *({"labels": each} for each in markers),
        ]
        self._firing = set(firing)
        request = urllib.request.Request(
            f"{self.url}/api/v2/alerts", json.dumps(alerts).encode(), {"Content-Type": "application/json"}
        )
        urllib.request.urlopen(request, timeout=HTTP_TIMEOUT).close()
        until(lambda: json.loads(self.get("api/v2/alerts/groups", filter=f'uuid="{uuid}"', active="false")), "a marker")
        groups = json.loads(self.get("api/v2/alerts/groups", receiver=PAGE, inhibited="false"))
        return {
            frozenset(group["labels"].items()): {frozenset(alert["labels"].items()) for alert in group["alerts"]}
            for group in groups
        }
