"""A failover as people see it: a real Prometheus scrapes both hosts and draws the dashboard, before and after."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from checkpointd.hypervisor.embedded.kv import Load, UdpTransport
from tests.support import ROOT
from tests.support.docs.report import commit, machine, write_section
from tests.support.processes import until
from tests.support.rigs.prometheus import DEPLOY, Prometheus
from tests.support.rigs.two_hosts import TwoHosts

DASHBOARD = json.loads((DEPLOY / "grafana" / "checkpointd.json").read_text())
GUESTS = ("shop", "mail")
CLIENTS = 2  # of each guest
THINK = 0.02  # s between a client's answer and its next request
# What is true after a failover, and from how many seconds after it on each alert has to say so. Nothing else is true.
TRUE = {"CheckpointdFailover": 30, "CheckpointdUnprotected": 90, "CheckpointdHostNotSeen": 330}
# Panels that have nothing to show while all is well, and once the engines are gone.
NOT_PROTECTED = "Not protected for"
WELL = {NOT_PROTECTED, "Cut off by a dead engine"}
AFTER = {
    "Protected for",
    "Output waits, now",
    "Output held",
    "Output buffer in use",
    "Interval",
    "Age of the last epoch",
}
PICTURE = ROOT / "docs/guide/dashboard.png"
PICTURE_AT = 240  # s after the failover
SIZE = "1280,1290"  # px; all panels, and no more


@dataclass(frozen=True)
class Length:
    before: int  # s of protection
    after: int  # s after the failover
    scrape: int  # s


SHORT = Length(0, 0, 1)
LONG = Length(600, 660, 10)


def empty(prometheus: Prometheus, scrape: int) -> set[str]:
    """Titles of the panels of which a query returns nothing at this moment."""
    variables = {"$__rate_interval": f"{4 * scrape}s", "$__range": "1h", "$job": ".*", "$host": ".*", "$guest": ".*"}

    def data(expression: str) -> object:
        for name, value in variables.items():
            expression = expression.replace(name, value)
        assert "$" not in expression
        return prometheus.query(expression)

    panels = DASHBOARD["panels"]
    return {panel["title"] for panel in panels if not all(data(target["expr"]) for target in panel["targets"])}


def picture(prometheus: Prometheus) -> None:
    """Have a browser draw the page that Prometheus serves."""
    browser = shutil.which("chromium")
    assert browser, "the picture is taken by Debian's chromium: apt-get install chromium"
    page = f"{prometheus.url}/consoles/checkpointd.html?range=15m"
    options = ("--headless=new", "--no-sandbox", "--hide-scrollbars", "--virtual-time-budget=10000")
    drawn = [f"--window-size={SIZE}", f"--screenshot={PICTURE}", page]
    # The last to get a processor: its start would show in the picture.
    subprocess.run(["nice", "-n", "19", browser, *options, *drawn], check=True, timeout=120)


@pytest.mark.parametrize("length", [SHORT, pytest.param(LONG, marks=pytest.mark.campaign)], ids=["short", "long"])
def test_a_failover(tmp_path: Path, length: Length) -> None:
    """Every panel has data, and each alert that fires is true."""
    with ExitStack() as stack:
        hosts = stack.enter_context(TwoHosts(tmp_path, GUESTS, scrape=length.scrape))
        prometheus = hosts.prometheus
        for seed, address in enumerate([*hosts.addresses.values()] * CLIENTS):
            transport = UdpTransport(address)
            stack.callback(transport.close)
            load = Load(transport, seed=seed, pause=THINK)
            stack.callback(load.stop)
            load.start()

        served = prometheus.get("consoles/checkpointd.json")
        assert json.loads(served) == DASHBOARD  # Prometheus reads it as a template, and must find none in it
        assert "</html>" in prometheus.get("consoles/checkpointd.html")
        until(lambda: empty(prometheus, length.scrape) <= WELL, "data in every panel")
        _reboot(hosts, GUESTS[0])
        time.sleep(length.before)  # there is no event to wait for: nothing is to happen
        assert prometheus.firing() == {}

        hosts.lose_a()
        lost = time.monotonic()
        first: dict[str, float] = {}  # s after the failover that each alert was seen at
        taken = False
        until(lambda: "CheckpointdFailover" in prometheus.firing(), "the alert of a failover")
        while True:
            elapsed = time.monotonic() - lost
            firing = prometheus.firing()
            assert firing.keys() <= TRUE.keys(), f"untrue after {elapsed:.0f} s: {firing}"
            assert firing.keys() >= {name for name, at in TRUE.items() if elapsed > at}, f"{elapsed:.0f} s"
            for name in firing:
                first.setdefault(name, elapsed)
            if length is LONG and elapsed > PICTURE_AT and not taken:
                picture(prometheus)
                taken = True
            if elapsed > length.after:
                break
            time.sleep(length.scrape)

        failover = prometheus.firing()["CheckpointdFailover"]
        assert "was taken over by b" in failover["annotations"]["summary"]
        assert failover["labels"]["domain"] in GUESTS
        until(lambda: NOT_PROTECTED not in empty(prometheus, length.scrape), "what is not protected")
        if length is LONG:
            assert empty(prometheus, length.scrape) >= AFTER
            write_section("dashboard", _report(first))


def _reboot(hosts: TwoHosts, guest: str) -> None:
    """Reboot the guest. It becomes another domain with another engine, and stays the same guest to Prometheus."""

    def protected() -> dict[str, float]:
        found = hosts.prometheus.query('checkpointd_protected_timestamp_seconds{role="primary"}')
        return {f"{sorted(one['metric'].items())}": float(one["value"][1]) for one in found}

    before = protected()
    (series,) = (name for name in before if guest in name)
    with closing(UdpTransport(hosts.addresses[guest])) as transport:
        transport.send(b"operator 1 reboot")  # once: a client that waits for an answer would ask its next life as well
    until(lambda: protected().get(series, 0) > before[series], "its protection after a reboot")
    assert protected().keys() == before.keys()


def _report(first: dict[str, float]) -> str:
    rows = "".join(f"| `{name}` | {at:.0f} s |\n" for name, at in sorted(first.items(), key=lambda item: item[1]))
    return (
        f"Commit {commit()}; {machine()}.\n\n"
        f"{len(GUESTS)} guests were protected for {LONG.before // 60} minutes, and no alert fired. Then their host "
        f"was lost. In the {LONG.after // 60} minutes after that these alerts fired, and no other:\n\n"
        f"| alert | first seen after |\n|---|---:|\n{rows}"
    )
