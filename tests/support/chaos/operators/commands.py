"""The commands that the storage operator draws from. Together they must use every form of the command line (forms.py).

A line has placeholders: {guest} is the guest's name, {host} the host on which it is typed, and {peer} the other one.
Site.words() has the rest.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from enum import Enum, auto
from typing import Any

from tests.support.chaos.operators.cluster_site import ClusterSite
from tests.support.chaos.operators.forms import forms_in
from tests.support.chaos.operators.pair_site import PairSite
from tests.support.chaos.operators.site import SECONDARY, Site
from tests.support.rigs.machines import Machine


class Risk(Enum):
    """Which checks a command suspends. None suspends the check for lost writes."""

    NONE = auto()
    CONSENT = auto()  # the next repair may need an override (Site.needs_consent)
    OVERRIDE = auto()  # unless it is refused, checkpointd cannot determine the current copy (Site.ambiguity)
    HOST = auto()  # nor can it until the host's next boot (Site.tamper)


def _call(site: Site, host: Machine, words: list[str]) -> None:
    site.call(host, *words)


@dataclass(frozen=True, slots=True)
class Command:
    """One operation. The campaign checks that `run` has started a process with each form in `line`."""

    line: str
    risk: Risk = Risk.NONE
    _: KW_ONLY
    weight: int = 1
    applies: Callable[[Any, Machine], object] = lambda _site, _host: True  # on a host that is on
    run: Callable[[Any, Machine, list[str]], object] = _call  # takes the site, the host, and the words of `line`
    undo: str = ""  # the line that the next repair runs first

    @property
    def forms(self) -> frozenset[str]:
        return forms_in(self.line.split())

    @property
    def name(self) -> str:
        """The line as the report shows it."""
        line = self.line.replace(" --timeout {time}", "").replace(" --namespace {namespace}", "")
        return "`" + re.sub(r"{(\w+)}", lambda field: field[1].upper(), line) + "`"


def _has_no_guest(site: Site, host: Machine) -> bool:
    return not site.running(host)


def _has_no_primary(site: PairSite, host: Machine) -> bool:
    return bool(site.running(host)) and not site.primary(host)


def _start_primary(site: PairSite, host: Machine, words: list[str]) -> None:
    if primary := site.primary(host):
        site.stop(primary)
    site.settle(host, site.start_primary(host, options=words[1:]))


def _restart_secondary(site: PairSite, host: Machine, words: list[str]) -> None:
    site.end(host, SECONDARY)
    host.start("secondary", *words)


def _drain_and_power_off(site: Site, host: Machine, words: list[str]) -> None:
    site.call(host, *words)
    host.power_off()


_HERE = "{guest} --namespace {namespace}"
_WAIT = "--timeout {time}"
_UNSAFE = "--unsafe-disk --unsafe-output --unsafe-untested-xen"
_JOIN = "cluster join --etcd {etcd} --name {host} --address {address} --no-start"

_EVERYWHERE = (
    Command("guest --disk {size}", weight=8, applies=_has_no_guest, run=lambda site, host, _: site.boot(host)),
    Command(f"guest destroy {_HERE}", applies=Site.running),
    Command(f"guest resume {_HERE}", Risk.HOST, applies=Site.running),
    Command(f"switchover {{guest}} {_WAIT}", weight=5, applies=Site.running),
    Command(f"drill {{guest}} --buffer 4MiB {_WAIT}", applies=_has_no_guest),
    Command("disk quiesce {guest} -- sleep 0.3", applies=_has_no_guest),
    Command(
        "failover {guest} --force", Risk.OVERRIDE, weight=5, run=lambda site, host, _: site.force(host, "failover")
    ),
    Command(
        "standalone {guest} --force", Risk.OVERRIDE, weight=3, run=lambda site, host, _: site.force(host, "standalone")
    ),
    Command("disk accept {guest} --yes", Risk.OVERRIDE, run=lambda site, host, _: site.accept(host)),
    Command(
        "disk accept {guest} --disk disk --volume disk={volume} --yes",
        Risk.OVERRIDE,
        run=lambda site, host, _: site.accept(host, "--disk disk"),
    ),
    Command("discard {guest} --yes", Risk.OVERRIDE, run=lambda site, host, _: site.discard(host)),
    Command("disk assign {guest} {volume}", Risk.HOST),
    Command("disk unassign {guest} {volume}", Risk.HOST),
    Command("keys renew --force", Risk.HOST),
)
_PAIR = (
    Command("guest", Risk.CONSENT, applies=_has_no_guest, run=lambda site, host, _: site.boot(host, disk=False)),
    Command("primary", weight=24, applies=_has_no_primary, run=_start_primary),
    Command(f"primary --mode remus {_UNSAFE}", Risk.HOST, applies=Site.running, run=_start_primary),
    Command(
        "secondary --listen {address} --namespace {namespace} --no-metrics --unsafe-no-fencing --unsafe-untested-xen",
        Risk.HOST,
        run=_restart_secondary,
    ),
    Command("reload {guest} --interval 120ms", applies=Site.running),
    Command(f"reload {{guest}} {_UNSAFE}"),  # refused: none is reloadable
    Command(
        "save {guest} /run/saved --force --pause --unsafe-disk --unsafe-untested-xen",
        applies=Site.running,
        undo=f"guest resume {_HERE}",
    ),
    Command("save {guest} /run/saved --force --destroy", applies=Site.running),
    Command("keys remove {peer_address} --force", Risk.HOST),
    Command("keys trust {peer_address} {peer_key}", Risk.HOST),
    # These act only on Xen. Here they must leave an embedded guest's volumes as they are.
    Command("recover {guest} --force"),
    Command("disk resize {guest}"),
    Command("disk add backend/vbd/1/51712"),
    Command("disk remove backend/vbd/1/51712"),
    Command("disk vif backend/vif/1/0"),
)
_CLUSTER = (
    Command("agent", run=lambda site, host, _: site.restart_agent(host)),
    Command(f"start {{guest}} {_WAIT}", weight=6, applies=lambda site, _: not site.running()),
    Command(f"stop {{guest}} {_WAIT}", weight=2),
    Command(f"stop {{guest}} --force {_WAIT}"),
    Command("protect {guest} --no-wait", run=lambda site, host, _: site.protect(host, "--no-wait")),
    Command("protect {guest} --restart --virtio --no-wait"),  # refused: it converts only a Xen guest
    Command(f"unprotect {{guest}} {_WAIT}", Risk.CONSENT),
    Command(f"unprotect {{guest}} --purge {_WAIT}", Risk.CONSENT, weight=3),
    Command(f"configure {{guest}} --memory 3MiB --restart {_WAIT}"),
    Command(f"configure {{guest}} --disk none --restart {_WAIT}", Risk.CONSENT),
    Command(f"configure {{guest}} --disk {{size}} --restart {_WAIT}"),
    Command(f"drain {{host}} {_WAIT}", undo="undrain {host}"),
    Command(f"drain --shutdown {_WAIT}", run=_drain_and_power_off),
    Command(f"undrain {{host}} --return-guests --wait {_WAIT}"),
    Command(f"cluster shutdown --force {_WAIT}"),
    Command(f"cluster start --host-timeout 1s {_WAIT}"),
    Command("cluster rebuild"),
    Command("cluster certificates {host} --out {bundles} --renew", run=ClusterSite.renew_certificates),
    Command("cluster leave --force --yes", Risk.HOST, undo=_JOIN),
    Command("cluster remove {peer}", Risk.HOST, run=ClusterSite.remove_peer),
    # Unless the guest is protected, the peer may have its only copy.
    Command("cluster remove {peer} --force --yes", Risk.HOST, applies=Site.is_protected, run=ClusterSite.remove_peer),
    Command(f"{_JOIN} --replace", Risk.HOST, run=ClusterSite.replace_member),
)
COMMANDS = {"pair": (*_EVERYWHERE, *_PAIR), "cluster": (*_EVERYWHERE, *_CLUSTER)}
