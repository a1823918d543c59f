"""Outages as Prometheus sees them, each with the alerts and the first screen of the dashboard that must follow."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tests.support.rigs.prometheus import DEPLOY

PANELS = {each["title"]: each for each in json.loads((DEPLOY / "grafana/checkpointd.json").read_text())["panels"]}
SCRAPE = 5  # s
PHASE = 30  # s that each phase but the last one lasts
LASTING = 400  # s; longer than the five minutes for which Prometheus returns an old sample

Series = dict[str, float]  # values by selector, without the prefix of the name and the labels of the target
Phase = Mapping[str, Series | None]  # by target; None: the scrape fails
GUEST = 'domain="web",uuid="1"'


@dataclass(frozen=True)
class Outage:
    phases: Sequence[Phase]
    answer: str
    guest: tuple[str, str, str] | None  # state, host and standby; None: the table has no row
    alerts: Sequence[tuple[str, str]] = ()  # each with its guest or host
    within: int = 15  # s from the first scrape of the last phase; the rest of 30 s is for intervals and a timeout
    gap: str = "stale"  # "_": series end without a staleness marker, as when Prometheus is restarted

    def case(self) -> dict[str, Any]:
        """Return the test for promtool."""
        scrapes = [_scrape(phase) for phase in self.phases for _ in range(PHASE // SCRAPE)]
        end = self.within + LASTING
        scrapes += scrapes[-1:] * (end // SCRAPE)
        rows = {}
        if self.guest:
            state, host, standby = self.guest
            rows[f'{{{GUEST},host="{host}",standby="{standby}"}}'] = _number("Guest history", state)
        firing = 'label_join(ALERTS{alertstate="firing"}, "of", "", "domain", "host")'
        expected = {
            PANELS["Is everything safe?"]["targets"][0]["expr"]: {"{}": _number("Is everything safe?", self.answer)},
            PANELS["Guests"]["targets"][0]["expr"]: rows,
            f"group by (alertname, of) ({firing})": {
                f'{{alertname="Checkpointd{alert}"' + (f',of="{of}"}}' if of else "}"): 1 for alert, of in self.alerts
            },
        }
        return {
            "interval": f"{SCRAPE}s",
            "input_series": [
                {"series": name, "values": " ".join(str(each.get(name, self.gap)) for each in scrapes)}
                for name in sorted(set().union(*scrapes))
            ],
            "promql_expr_test": [
                {
                    "expr": expression,
                    "eval_time": f"{PHASE * (len(self.phases) - 1) + after}s",
                    "exp_samples": [{"labels": labels, "value": value} for labels, value in samples.items()],
                }
                for expression, samples in expected.items()
                for after in (self.within, end)
            ],
        }


def _number(panel: str, text: str) -> float:
    options = PANELS[panel]["fieldConfig"]["defaults"]["mappings"][0]["options"]
    return next(float(number) for number, option in options.items() if option["text"] == text)


def _scrape(phase: Phase) -> Series:
    samples: Series = {}
    for host, series in phase.items():
        target = f'job="checkpointd",instance="{host}.example:10948"'
        samples[f"up{{{target}}}"] = int(series is not None)
        for name, value in (series or {}).items():
            samples["checkpointd_" + name.replace("{", f"{{{target},")] = value
    return samples


def cluster(members: str = "abc", state: str = "protected", *, off: str = "", extra: Series | None = None) -> Phase:
    """Return the scrapes of a cluster whose guest runs on a, with the standby b. An empty `state`: no guest."""
    common: Series = {"cluster_etcd_reachable{}": 1, **(extra or {})}
    common |= {f'cluster_host_reachable{{host="{host}"}}': int(host not in off) for host in members}
    if state:
        common[f'cluster_guest_state{{{GUEST},role="agent",state="{state}",host="a",standby="b"}}'] = 1
    agents = {host: common | {f'host_info{{host="{host}",cluster_id="{members[0]}"}}': 1} for host in members}
    return {**agents, **dict.fromkeys(off)}


def pair(a: Series | None, b: Series | None) -> Phase:
    hosts = {"a": a, "b": b}
    return {host: None if own is None else own | {f'host_info{{host="{host}"}}': 1} for host, own in hosts.items()}


def daemon(role: str, role_state: str, state: str = "") -> Series:
    verdict = {f'guest_state{{{GUEST},role="{role}",state="{state}"}}': 1} if state else {}
    return {f'state{{{GUEST},role="{role}",checkpointd_state="{role_state}"}}': 1, **verdict}


def mirrored(*, by_choice: bool) -> Phase:
    roles = ("primary", "mirrored"), ("secondary", "standby")
    modes = {role: {f'disks_mode_enabled{{{GUEST},role="{role}"}}': int(by_choice)} for role, _ in roles}
    return pair(*(daemon(role, state, "mirrored") | modes[role] for role, state in roles))


def down(hosts: str) -> list[tuple[str, str]]:
    return [("HostDown", host) for host in hosts]


PRIMARY, STANDBY = daemon("primary", "protected", "protected"), daemon("secondary", "standby", "protected")
ACTIVE = daemon("secondary", "active", "unprotected")
INVALIDATED = daemon("secondary", "invalidated")
PAIR = pair(PRIMARY, STANDBY)
LEFT: Series = {'cluster_guest_left_term{uuid="1"}': 5}
STOPPED: Series = {'protection_stopped{uuid="1"}': 1}
SAFE, NO_DATA, NO_GUEST = "Yes: all guests are protected", "No data from any host", "No guest is being protected"
GUEST_FAULT, HOST_FAULT = "No: a guest is not protected", "No: a host has failed"
PROTECTED, VANISHED = ("protected", "a", "b"), ("no data", "unknown", "unknown")
MISSING = ("GuestMissing", "web")
NO_STANDBY = [("GuestUnprotected", "web"), ("StandbyOutdated", "web")]

OUTAGES = {
    "cluster: all hosts are lost": Outage([cluster(), cluster(off="abc")], NO_DATA, VANISHED, [MISSING, *down("abc")]),
    "cluster: all hosts are lost while Prometheus restarts": Outage(
        [cluster(), cluster(off="abc")], NO_DATA, VANISHED, [MISSING, *down("abc")], gap="_"
    ),
    "cluster: all hosts return": Outage([cluster(), cluster(off="abc"), cluster()], SAFE, PROTECTED),
    "cluster: an idle host is lost": Outage([cluster(), cluster(off="c")], HOST_FAULT, PROTECTED, down("c")),
    "cluster: a lost host is removed, and remains a target": Outage(
        [cluster(), cluster(off="c"), cluster("ab", off="c")], SAFE, PROTECTED
    ),
    "cluster: a member is not a target": Outage(
        [{host: cluster()[host] for host in "ab"}], HOST_FAULT, PROTECTED, [("HostDown", "c")]
    ),
    "cluster: a drained host does not return": Outage(
        [cluster(), cluster(off="c", extra={'cluster_host_drained{host="c"}': 1})],
        HOST_FAULT,
        PROTECTED,
        [("HostDown", "c")],
        within=615,
    ),
    "cluster: one of two clusters is lost": Outage(
        [{**cluster("ab"), **cluster("xy", "")}, cluster("ab", off="xy")], HOST_FAULT, PROTECTED, down("xy")
    ),
    "cluster: a guest vanishes": Outage([cluster(), cluster(state="")], GUEST_FAULT, VANISHED, [MISSING]),
    "cluster: a guest is unprotected after a failover": Outage(
        [cluster(), cluster(state="", extra=LEFT | ACTIVE)], NO_GUEST, None
    ),
    "cluster: etcd has no spare quorum, which the daemons do not report": Outage(
        [
            {
                "a": cluster("ab", "unprotected", extra=PRIMARY)["a"],
                "b": cluster("ab", "unprotected", extra=STANDBY)["b"],
            }
        ],
        GUEST_FAULT,
        ("unprotected", "a", "b"),
        NO_STANDBY,
        within=90,
    ),
    "cluster: one host disagrees": Outage(
        [{**cluster(), "b": cluster(state="unprotected")["b"]}],
        GUEST_FAULT,
        ("hosts disagree", "a", "b"),
        NO_STANDBY,
        within=60,
    ),
    "cluster: a resource fails briefly": Outage(
        [{**cluster(), "c": cluster(extra={'resource_failed{resource="storage"}': 1})["c"]}, cluster()],
        "Protected, with warnings",
        PROTECTED,
        [("HostUnfit", "c")],
    ),
    "cluster: the state directory of an idle host fails": Outage(
        [cluster(), cluster(extra={'cluster_host_fit{host="c"}': 0})], HOST_FAULT, PROTECTED, [("HostUnfit", "c")]
    ),
    "the job is renamed": Outage([cluster(), {}], NO_DATA, VANISHED, [MISSING, ("NoTargets", "")]),
    "pair: both hosts are lost": Outage(
        [PAIR, pair(None, None)], NO_DATA, VANISHED, [MISSING, ("HostDown", "a"), ("HostDown", "b")]
    ),
    "pair: both hosts return without the guest": Outage(
        [PAIR, pair(None, None), pair({}, {})], GUEST_FAULT, VANISHED, [MISSING]
    ),
    "pair: the standby is not scraped": Outage(
        [PAIR, pair(PRIMARY, None)],
        GUEST_FAULT,
        ("unknown", "a", "unknown"),
        [("HostDown", "b"), ("GuestUnprotected", "web")],
        within=60,
    ),
    "pair: a guest that has left a cluster fails over": Outage(
        [PAIR, pair({}, ACTIVE | LEFT | {f"term{{{GUEST}}}": 6})],
        GUEST_FAULT,
        ("unprotected", "b", "none"),
        NO_STANDBY,
        within=60,
    ),
    "pair: a guest is mirrored in mode disks": Outage(
        [PAIR, mirrored(by_choice=True)], "Yes: all guests are at their level", ("mirrored", "a", "b")
    ),
    "pair: a guest is only mirrored": Outage(
        [PAIR, mirrored(by_choice=False)],
        "No: a guest is only mirrored",
        ("only mirrored", "a", "b"),
        [("GuestOnlyMirrored", "web")],
        within=65,
    ),
    "pair: the standby of a guest in mode disks is not scraped": Outage(
        [mirrored(by_choice=True), {**mirrored(by_choice=True), "b": None}],
        GUEST_FAULT,
        ("unknown", "a", "unknown"),
        [("HostDown", "b"), ("GuestUnprotected", "web")],
        within=60,
    ),
    "pair: the roles are reversed": Outage(
        [PAIR, pair(STANDBY, PRIMARY | daemon("secondary", "active", "unprotected"))], SAFE, ("protected", "b", "a")
    ),
    "pair: the primary is stopped, and its marker expires": Outage(
        [PAIR, pair(STOPPED, INVALIDATED), pair({}, INVALIDATED)], NO_GUEST, None
    ),
    "pair: a guest is protected again, and vanishes": Outage(
        [PAIR, pair(STOPPED, {}), PAIR, pair({}, {})], GUEST_FAULT, VANISHED, [MISSING]
    ),
}
