"""The monitor process of a promoted secondary VM."""

from __future__ import annotations

import json
from dataclasses import dataclass, field

from checkpointd.hypervisor.xen.toolstack.lifecycle import StoppedDomain
from checkpointd.hypervisor.xen.toolstack.monitor import follow

POWEROFF, REBOOT, CRASH = (StoppedDomain(code, paused=False) for code in (0, 1, 3))
CONFIG = json.dumps({"on_reboot": "restart", "on_crash": "preserve"})


@dataclass
class Host:
    """Each wait brings the next of `events`. After the last one, an engine has the domain or it is gone."""

    events: list[StoppedDomain | None]
    state: StoppedDomain | None = None
    ours: bool = True
    done: list[str] = field(default_factory=list)

    def run(self) -> list[str]:
        follow(4, "uuid", self, lambda _: self.ours, self.wait, self.ended)
        return self.done

    def ended(self, reason: str, *, is_final: bool) -> None:
        self.done.append(f"final {reason}" if is_final else reason)

    def wait(self) -> None:
        self.ours = bool(self.events)
        self.state = self.events.pop(0) if self.events else REBOOT

    def stopped(self, domid: int, uuid: str) -> StoppedDomain | None:
        return self.state

    def configuration(self, domid: int) -> str:
        return CONFIG

    def dump_core(self, domid: int, uuid: str) -> None:
        self.done.append(f"dump {domid}")

    def destroy(self, domid: int) -> None:
        self.done.append(f"destroy {domid}")

    def restart(self, domid: int, uuid: str, config: str) -> int:
        self.done.append(f"restart {domid}")
        self.state = None
        return domid + 1


def test_follow_restarts_each_domain_until_the_poweroff() -> None:
    done = Host([None, REBOOT, REBOOT, POWEROFF]).run()
    assert done == ["reboot", "restart 4", "reboot", "restart 5", "poweroff", "destroy 6", "final poweroff"]


def test_follow_leaves_a_preserved_domain() -> None:
    assert Host([CRASH]).run() == ["crash"]


def test_follow_leaves_the_domain_to_an_engine_or_another_toolstack() -> None:
    assert Host([None]).run() == []
    assert Host([StoppedDomain(REBOOT.code, paused=True)]).run() == []


def test_backup_acts_only_on_a_shutdown_that_no_other_toolstack_handles() -> None:
    def run(*later: StoppedDomain) -> list[str]:
        host = Host([POWEROFF, *later])
        follow(4, "uuid", host, lambda _: host.ours, host.wait, host.ended, defer=host.wait)
        return host.done

    assert run(POWEROFF) == Host([POWEROFF]).run() != []
    assert run() == run(StoppedDomain(POWEROFF.code, paused=True)) == []
