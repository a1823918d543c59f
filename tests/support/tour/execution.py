"""Runs one step: restores its snapshot, updates checkpointd, runs the step, checks the site, and saves it."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from tests.support.lab import machine
from tests.support.lab.paths import LabError, Place
from tests.support.tour import oracle
from tests.support.tour.plan import Step
from tests.support.tour.site import Build, Host, Site, in_parallel, log
from tests.support.tour.snapshots import Snapshots

EVIDENCE = "xl list -v; cd /var/log/xen; tail -n 60 *.log console/*.log /var/lib/checkpointd/failure-*.txt; ps axf"
EVIDENCE_LIMIT = 120.0  # s


@contextmanager
def restored(place: Place, build: Build, name: str | None, logs: Path) -> Iterator[Site]:
    """Provide the site of a snapshot, or one with new hosts. All hosts are deleted afterwards."""
    snapshots = Snapshots(place, build)
    machine.down(place)
    try:
        with Site(place, build, logs, snapshots.facts(name).confirmed if name else 0) as site:
            if name:
                log(f"restoring {name}")
                snapshots.restore(name, site)
                in_parallel(Host.attach, *site.running)
            yield site
    finally:
        machine.down(place)


def execute(step: Step, place: Place, build: Build, logs: Path, *, keep: bool) -> list[str]:
    """Return the step's notes, or raise its failure. `keep`: save the site for later steps. After a failure it is saved
    as NAME.failed.
    """
    snapshots, start = Snapshots(place, build), step.after.name if step.after else None
    with ExitStack() as stack:
        with place.locked(f"snapshot-{start}-{build.cpus}"):
            if start and (facts := snapshots.facts(start)).packages and facts.package != str(build.package):
                with restored(place, build, start, logs) as site:
                    _update(site)
                    snapshots.save(start, site)
            site = stack.enter_context(restored(place, build, start, logs))
        try:
            if site.owner:
                site.served_by(site.owner)
            step.body(site)
            _check(site)
        except Exception as error:
            log(f"failed: {error!r}")
            in_parallel(lambda host: _collect_evidence(host, logs), *site.hosts)
            snapshots.save(f"{step.name}.failed", site)
            raise
        if keep:
            snapshots.save(step.name, site)
        return site.notes


def _update(site: Site) -> None:
    """Update the running hosts as the pair's guide does, and wait until a protected guest is protected again."""
    hosts = [host for host in site.running if host.package]
    in_parallel(Host.update, *hosts)
    units = {host: host.active_units() for host in hosts}

    def systemctl(verb: str, prefix: str, host: Host) -> None:
        if chosen := [unit for unit in units[host] if unit.startswith(prefix)]:
            host.run(f"systemctl {verb} {' '.join(chosen)}")

    for prefix in ("checkpointd.service", "checkpointd-primary", "checkpointd-secondary"):
        in_parallel(partial(systemctl, "stop", prefix), *hosts)
    in_parallel(partial(systemctl, "start", ""), *hosts)
    if site.owner and any("primary" in unit for unit in units[site.owner]) and len(hosts) > 1:
        site.protected_on(site.owner, any_level=True)
    site.client.close()


def _check(site: Site) -> None:
    if site.owner:
        site.served_by(site.owner)
    site.client.close()
    oracle.check_journals(site)
    if site.owner:
        site.pause()
        oracle.check_volume(site, site.owner)


def _collect_evidence(host: Host, logs: Path) -> None:
    with suppress(LabError, OSError):
        shutil.copyfile(host.machine.serial, logs / f"{host.name}-serial.log")
        host.machine.monitor("cont")
        try:
            text = host.machine.ssh(EVIDENCE, timeout=EVIDENCE_LIMIT, check=False).out
        except subprocess.TimeoutExpired:
            text = host.machine.emulator_state()
        (logs / f"{host.name}-state.log").write_text(text)
