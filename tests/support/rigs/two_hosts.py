"""A primary host and a secondary host on this machine, both scraped by Prometheus."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

from checkpointd.util.closing import Closing
from deploy.demos.ports import free_port
from deploy.demos.rig import Rig
from tests.support.rigs.prometheus import Prometheus

FIRST = 4  # domid of the first guest


class TwoHosts(Closing):
    """Host a replicates its guests to host b. Prometheus scrapes only their agents."""

    def __init__(self, directory: Path, guests: tuple[str, ...], *, scrape: int) -> None:
        """`scrape`: see Prometheus."""
        with ExitStack() as stack:
            for name in ("a", "b"):
                (directory / name).mkdir()
            self._a = stack.enter_context(Rig(directory / "a"))
            self._b = stack.enter_context(Rig(directory / "b"))
            self._a.ports = self._b.ports
            agents = {"a": free_port(), "b": free_port()}
            _agent(self._a, agents["a"])
            _agent(self._b, agents["b"])
            # The daemons run on one machine, so they share a key pair. A state directory has only one agent.
            self._b.environment["CHECKPOINTD_STATE_DIR"] = self._a.environment["CHECKPOINTD_STATE_DIR"]
            self._b.secondary().ready()
            self.addresses = {name: f"127.0.0.1:{Rig.udp_port()}" for name in guests}
            self.primaries = {}
            for domid, (name, address) in enumerate(self.addresses.items(), FIRST):
                self._a.guest_is_up(self._a.guest(domid, "--name", name, "--listen", address, "--disk", "1MiB"))
                self.primaries[name] = self._a.primary(domid)
            for engine in self.primaries.values():
                engine.state("protected")
            hosts = {name: f"127.0.0.1:{port}" for name, port in agents.items()}
            self.prometheus = stack.enter_context(Prometheus(directory / "prometheus", hosts, scrape))
            self._stack = stack.pop_all()

    def lose_a(self) -> None:
        """Kill every process of host a."""
        self._a.close()

    def close(self) -> None:
        self._stack.close()


def _agent(rig: Rig, port: int) -> None:
    rig.start("agent", "agent", "--metrics", f"127.0.0.1:{port}").ready()
