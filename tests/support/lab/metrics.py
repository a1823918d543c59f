"""Reads the metrics of the daemons on the lab's hosts."""

from __future__ import annotations

import re
import shlex

from checkpointd.daemon.config import PRIMARY_METRICS_BASE, SECONDARY_METRICS_PORT
from tests.support.lab.machine import Machine
from tests.support.lab.rig import Rig, RunningGuest


def scrape(host: Machine, port: int = SECONDARY_METRICS_PORT) -> dict[str, float]:
    """Return the samples of a daemon with one guest, by NAME without the prefix, or NAME:RESULT, :KIND or :CAUSE."""
    # Not Python, whose imports take seconds under emulation.
    script = rf"exec 3<>/dev/tcp/127.0.0.1/{port} && printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3 && cat <&3"
    text = host.ssh(f"bash -c {shlex.quote(script)}").out
    return {
        ":".join([name, *re.findall(r'\b(?:result|kind|cause)="(.*?)"', labels)]): float(value)
        for name, labels, value in re.findall(r"^checkpointd_(\w+)(.*) (\S+)$", text, re.MULTILINE)
    }


def check_hot_pages(rig: Rig, running: RunningGuest) -> str:
    """Check that checkpoints have kept the dirty log, and that the replica was never found corrupt. A full sync repairs
    it, so the test would still pass. Returns the share of those checkpoints, for the report.
    """
    secondary, primary = scrape(rig.b), scrape(rig.a, PRIMARY_METRICS_BASE + running.domid)
    epochs = secondary["epochs_total:committed"]
    kept = epochs - primary["dirty_log_cleans_total"]  # a lower bound
    assert kept > 0
    assert secondary["audit_mismatches_total"] == secondary["delta_parts_rejected_total"] == 0
    return f"{kept:.0f} of {epochs:.0f}"
