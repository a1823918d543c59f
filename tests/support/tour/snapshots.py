"""Snapshots of all hosts at one instant, each named after the step that has led to it.

A snapshot's disks are overlays on those of its predecessor. So a name is a link, and a superseded snapshot keeps its
disks until all are deleted.
"""

from __future__ import annotations

import json
import shutil
import tempfile
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.support.lab.paths import Place, digest
from tests.support.tour.site import SUITE, Build, Site, in_parallel


@dataclass(frozen=True, slots=True)
class Facts:
    """The state of a site outside its hosts."""

    confirmed: int  # the client's last commit
    owner: str | None
    package: str  # the build on the running hosts
    packages: dict[str, str]  # the installed build, by host


class Snapshots:
    """The snapshots that are based on the images and the hosts of `build`, with any package."""

    def __init__(self, place: Place, build: Build) -> None:
        self._path = place.path / "snapshots" / digest([], build.host.name, build.guest.name, repr(build.config))

    def __contains__(self, name: object) -> bool:
        return (self._path / str(name)).exists()

    def facts(self, name: str) -> Facts:
        return Facts(**json.loads((self._path / name / "facts.json").read_text()))

    def save(self, name: str, site: Site) -> None:
        """Save the site, whose hosts are then off. If this is interrupted, the name keeps its former snapshot."""
        self._path.mkdir(parents=True, exist_ok=True)
        directory, link = Path(tempfile.mkdtemp(prefix=f"{name}.", dir=self._path)), self._path / name
        site.pause()
        in_parallel(lambda host: host.machine.save(directory), *site.hosts)
        packages = {host.name: str(host.package) for host in site.hosts if host.package}
        facts = Facts(site.client.confirmed, site.owner.name if site.owner else None, str(site.build.package), packages)
        (directory / "facts.json").write_text(json.dumps(asdict(facts)))
        superseded = list(link.resolve().glob("*.memory"))
        (directory / "link").symlink_to(directory)
        (directory / "link").rename(link)
        for memory in superseded:
            memory.unlink()

    def restore(self, name: str, site: Site) -> None:
        """Let the hosts of a new site continue from the snapshot."""
        directory, facts = (self._path / name).resolve(), self.facts(name)
        in_parallel(
            lambda host: host.machine.restore(directory, SUITE, site.build.host, site.build.config), *site.hosts
        )
        for host in site.hosts:
            if host.name in facts.packages:
                host.package = Path(facts.packages[host.name])
            if host.name == facts.owner:
                site.owner = host
            if host.is_on:
                host.machine.monitor("cont")

    def delete_all(self) -> None:
        """Also delete the snapshots of other images and hosts."""
        shutil.rmtree(self._path.parent, ignore_errors=True)
