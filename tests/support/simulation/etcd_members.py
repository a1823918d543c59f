"""etcd's members and their leader. Whether a request succeeds follows from these, and not from cluster/quorum.py."""

from __future__ import annotations

from collections.abc import Callable

from checkpointd.cluster.reports import MemberReport


class Members:
    """The first letter of a member's name is its machine: a host, or a witness such as `w`."""

    def __init__(self, is_powered: Callable[[str], bool]) -> None:
        self.names = ["w"]
        self.stopped: set[str] = set()
        self.cut: set[tuple[str, str, str]] = set()  # the port ("client" or "peer"), and two machines
        self._is_powered = is_powered
        self._leader: str | None = None

    def repair(self) -> None:
        self.stopped.clear()
        self.cut.clear()

    def quorum(self) -> list[str]:
        """Return the leader and its followers. A leader stays until it has lost its majority."""
        for name in sorted(self.names, key=lambda each: each != self._leader):
            if 2 * len(group := self._group(name)) > len(self.names):
                self._leader = name
                return group
        return []

    def serving(self, host: str) -> list[str]:
        """Return the members that would complete a request of this host."""
        return [each for each in self.quorum() if self._is_open("client", host, each[0])]

    def probe(self, host: str, *, zones: bool = False) -> dict[str, MemberReport]:
        """Return what cluster/agent/member_probe.py finds on a host that reaches etcd."""
        serving, has_member = self.serving(host), any(each[0] == host for each in self.names)
        return {
            name: MemberReport(
                name=name,
                local=name[0] == host,
                healthy=name in serving,
                usable=name in serving,
                peers=tuple(self._group(name)) if (has_member or zones) and name in serving else (),
            )
            for name in self.names
        }

    def _group(self, name: str) -> list[str]:
        """Return a member that runs, and those that it is connected to."""
        running = [each for each in self.names if each not in self.stopped and self._is_powered(each[0])]
        return [each for each in running if name in running and self._is_open("peer", name[0], each[0])]

    def _is_open(self, port: str, one: str, other: str) -> bool:
        return (port, one, other) not in self.cut and (port, other, one) not in self.cut
