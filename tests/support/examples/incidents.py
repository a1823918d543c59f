"""Incidents as Prometheus sees them, from their start to their end, each with the pages that it must send."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

SCRAPE = 5  # s
GUESTS = ("db", "mail", "web")

# By selector, without the labels of the target. A function gets the s since the start of its phase.
Series: TypeAlias = dict[str, float | Callable[[int], float]]
Scrapes: TypeAlias = Mapping[str, Series | None]  # by target; None: the scrape fails


@dataclass(frozen=True)
class Incident:
    phases: Sequence[tuple[int, Scrapes]]  # each with its duration in s
    pages: Sequence[set[str]]  # in order, each with the titles of its alerts
    warnings: frozenset[str] = frozenset()  # titles that must fire at some time

    @property
    def seconds(self) -> int:
        return sum(seconds for seconds, _ in self.phases)

    def input_series(self) -> list[dict[str, str]]:
        """Return the samples for promtool."""
        scrapes = [_scrape(phase, at) for seconds, phase in self.phases for at in range(0, seconds, SCRAPE)]
        return [
            {"series": name, "values": " ".join(str(each.get(name, "stale")) for each in scrapes)}
            for name in sorted(set().union(*scrapes))
        ]


def _scrape(phase: Scrapes, at: int) -> dict[str, float]:
    samples: dict[str, float] = {}
    for host, series in phase.items():
        target = f'job="checkpointd",instance="{host}"'
        samples[f"up{{{target}}}"] = int(series is not None)
        for name, value in (series or {}).items():
            samples[name.replace("{", f"{{{target},")] = value(at) if callable(value) else value
    return samples


def metric(name: str, value: float | Callable[[int], float] = 1, guest: str = "", **labels: str) -> Series:
    labels |= {"domain": guest, "uuid": f"uuid-{guest}"} if guest else {}
    text = ",".join(f'{label}="{each}"' for label, each in labels.items())
    return {f"{name if name.startswith('process_') else 'checkpointd_' + name}{{{text}}}": value}


def for_all(name: str, value: float | Callable[[int], float] = 1, **labels: str) -> Series:
    return {key: each for guest in GUESTS for key, each in metric(name, value, guest, **labels).items()}


def cluster(
    members: str, state: str, *, off: str = "", drained: str = "", no_etcd: str = "", shop: str = "", **own: Series
) -> Scrapes:
    """Return the scrapes of hosts with one-letter names. `state` is that of all GUESTS, and `shop` that of a further
    guest: "STATE HOST STANDBY [REASON]". `own`: further series of single hosts.
    """
    common: Series = {}
    for guest, text in (dict.fromkeys(GUESTS, state) | ({"shop": shop} if shop else {})).items():
        labels = dict(zip(("state", "host", "standby", "reason"), text.split(), strict=False))
        common |= metric("cluster_guest_state", 1, guest, role="agent", **labels)
    for host in members:
        common |= metric("cluster_host_reachable", int(host not in off), host=host)
        common |= metric("cluster_host_drained", int(host in drained), host=host)
    return {
        host: None
        if host in off
        else common
        | metric("host_info", host=host, cluster_id="1")
        | metric("cluster_etcd_reachable", int(host not in no_etcd))
        | own.get(host, {})
        for host in members
    }


def pair(a: Series | None, b: Series | None) -> Scrapes:
    return {host: None if own is None else own | metric("host_info", host=host) for host, own in (("a", a), ("b", b))}


def daemons(role: str, role_state: str, state: str, reason: str = "") -> Series:
    verdict = for_all("guest_state", role=role, state=state, reason=reason)
    return for_all("state", role=role, checkpointd_state=role_state) | verdict


def isolated(host: str, others: Scrapes) -> Scrapes:
    """Return `others`, with an agent that Prometheus can scrape, and that reaches neither them nor etcd."""
    rest = "".join(others.keys() - {host})
    return {**others, host: cluster(host + rest, "blocked a b no-quorum", off=rest, no_etcd=host)[host]}


def titles(alert: str) -> set[str]:
    return {f"{alert} {guest}" for guest in GUESTS}


PROGRESS = for_all("sync_stalled_seconds", 1, role="primary")
STALL = for_all("sync_stalled_seconds", lambda at: at, role="primary")
RESTARTS = PROGRESS | for_all("process_start_time_seconds", lambda at: at // 60, role="primary")
PRIMARY, STANDBY = daemons("primary", "protected", "protected"), daemons("secondary", "standby", "protected")
SENDING, RECEIVING = daemons("primary", "syncing", "syncing") | PROGRESS, daemons("secondary", "syncing", "syncing")
ACTIVE = daemons("secondary", "active", "unprotected", "promoted")

THREE, TWO, PAIR = (
    (30, cluster("abc", "protected a b")),
    (30, cluster("ab", "protected a b")),
    (30, pair(PRIMARY, STANDBY)),
)
THREE_FAIL_OVER = 5, cluster("abc", "switching a b failing-over", off="a")
TWO_FAIL_OVER = 5, cluster("ab", "switching a b failing-over", off="a")
PAIR_FAILS_OVER = 10, pair(None, daemons("secondary", "peer-lost", "switching", "fencing"))
PAIR_REVERSED = [(120, pair(RECEIVING, SENDING | ACTIVE)), (60, pair(STANDBY, PRIMARY | ACTIVE))]
TWO_WITHOUT_A = cluster("ab", "unprotected b none no-standby", off="a")
A_DOWN = {"HostDown a"}
SYNC_WARNS = frozenset(titles("ProtectionPending"))

INCIDENTS = {
    "three hosts: the owner is lost, and a long sync follows": Incident(
        [
            THREE,
            THREE_FAIL_OVER,
            (10, cluster("abc", "unprotected b none awaiting-standby", off="a")),
            (400, cluster("abc", "syncing b c full-sync", off="a", b=PROGRESS)),
            (90, cluster("abc", "syncing b c full-sync", off="a")),  # the last phase has no measure of progress
            (30, cluster("abc", "protected b c", off="a")),
            (90, cluster("abc", "protected b c")),
        ],
        [A_DOWN],
        SYNC_WARNS,
    ),
    "three hosts: the lost host had an etcd member": Incident(
        [
            (30, cluster("abc", "protected a b", shop="protected b c")),
            (180, cluster("abc", "unprotected b c no-spare-quorum", off="a", shop="unprotected b c no-spare-quorum")),
            (30, cluster("abc", "unprotected b c no-spare-quorum", shop="unprotected b c no-spare-quorum")),
            (90, cluster("abc", "protected b c", shop="protected b c")),
        ],
        [A_DOWN],
    ),
    "three hosts: the owner is isolated, and is still scraped": Incident(
        [THREE, (180, isolated("a", cluster("abc", "protected b c", off="a")))], [A_DOWN]
    ),
    "three hosts: the sync after a failover stalls": Incident(
        [THREE, THREE_FAIL_OVER, (360, cluster("abc", "syncing b c full-sync", off="a", b=STALL))],
        [A_DOWN, titles("GuestUnprotected")],
    ),
    "three hosts: a second host is lost": Incident(
        [
            THREE,
            (90, cluster("abc", "protected b c", off="a")),
            (150, cluster("abc", "unprotected b none no-standby", off="ac")),
        ],
        [A_DOWN, {"HostDown c"}],
    ),
    "three hosts: another guest is blocked meanwhile": Incident(
        [
            THREE,
            (90, cluster("abc", "unprotected b none no-standby", off="a", shop="protected b c")),
            (150, cluster("abc", "unprotected b none no-standby", off="a", shop="blocked b c guest-paused")),
        ],
        [A_DOWN, {"GuestBlocked shop"}],
    ),
    "three hosts: another guest loses its protection meanwhile": Incident(
        [
            (30, cluster("abc", "protected a b", shop="protected b c")),
            (150, cluster("abc", "unprotected b none no-standby", off="a", shop="unprotected b c storage-stalled")),
        ],
        [A_DOWN, {"GuestUnprotected shop"}],
    ),
    "three hosts: the standby is not scraped, and cannot fail over": Incident(
        [THREE, (150, {**cluster("abc", "unprotected a b xl-failed"), "b": None})],
        [{"HostDown b"}, titles("GuestUnprotected")],
    ),
    "three hosts: etcd loses its quorum": Incident(
        [
            THREE,
            (180, cluster("abc", "unprotected a b no-quorum", no_etcd="abc")),
            (10, cluster("abc", "unprotected a b no-quorum")),
            (90, THREE[1]),
        ],
        [{f"ClusterUnavailable {host}" for host in "abc"}],
    ),
    "three hosts: a switchover": Incident(
        [
            THREE,
            (10, cluster("abc", "switching a b switching-over")),
            (120, cluster("abc", "syncing b a full-sync", b=PROGRESS)),
            (60, cluster("abc", "protected b a")),
        ],
        [],
    ),
    "three hosts: a host with an etcd member is drained and reboots": Incident(
        [
            THREE,
            (30, cluster("abc", "protected b c", drained="a")),
            (400, cluster("abc", "unprotected b c no-spare-quorum", drained="a", off="a")),
            (30, cluster("abc", "unprotected b c no-spare-quorum", drained="a")),
            (60, cluster("abc", "protected b c")),
        ],
        [],
        SYNC_WARNS,
    ),
    "three hosts: two hosts are drained and reboot in turn": Incident(
        [
            THREE,
            (20, cluster("abc", "protected b c", drained="a")),
            (90, cluster("abc", "unprotected b c no-spare-quorum", drained="a", off="a")),
            (20, cluster("abc", "protected b c")),
            (10, cluster("abc", "switching b c switching-over", drained="b")),
            (90, cluster("abc", "syncing c a full-sync", drained="b", c=PROGRESS)),
            (10, cluster("abc", "protected c a", drained="b")),
            (120, cluster("abc", "unprotected c a no-spare-quorum", drained="b", off="b")),
            (30, cluster("abc", "protected c a")),
        ],
        [],
    ),
    "two hosts: the owner is lost, and returns": Incident(
        [
            TWO,
            TWO_FAIL_OVER,
            (180, TWO_WITHOUT_A),
            (90, cluster("ab", "unprotected b none awaiting-standby")),
            (120, cluster("ab", "syncing b a full-sync", b=PROGRESS)),
            (60, cluster("ab", "protected b a")),
        ],
        [A_DOWN],
    ),
    "two hosts: a split brain is found meanwhile": Incident(
        [
            TWO,
            (120, TWO_WITHOUT_A),
            (120, cluster("ab", "unprotected b none no-standby", off="a", b=metric("split_brain", 1, "db"))),
        ],
        [A_DOWN, {"SplitBrain db"}],
    ),
    "two hosts: a guest goes down later during the outage": Incident(
        [TWO, (120, TWO_WITHOUT_A), (150, cluster("ab", "blocked b none guest-paused", off="a"))],
        [A_DOWN, A_DOWN | titles("GuestBlocked")],
    ),
    "two hosts: one is drained and reboots": Incident(
        [
            TWO,
            (120, cluster("ab", "unprotected b none no-standby", drained="a")),
            (300, cluster("ab", "unprotected b none awaiting-host", drained="a", off="a")),
            (90, cluster("ab", "unprotected b none awaiting-standby")),
            (120, cluster("ab", "syncing b a full-sync", b=PROGRESS)),
            (30, cluster("ab", "protected b a")),
        ],
        [],
        SYNC_WARNS,
    ),
    "two hosts: a drained host does not return": Incident(
        [TWO, (750, cluster("ab", "unprotected b none awaiting-host", drained="a", off="a"))], [A_DOWN]
    ),
    "two hosts: the primaries keep restarting": Incident(
        [TWO, (540, cluster("ab", "syncing a b full-sync", a=RESTARTS))], [titles("GuestUnprotected")]
    ),
    "two hosts: guests alternate between blocked and unprotected": Incident(
        [TWO, *[(15, cluster("ab", f"{state} a b retrying")) for state in ("blocked", "unprotected")] * 5],
        [titles("GuestUnprotected")],
    ),
    "two hosts: a new guest waits for the syncs of the others": Incident(
        [(180, cluster("ab", "syncing a b full-sync", shop="unprotected a none sync-queued", a=PROGRESS))],
        [],
        frozenset({"ProtectionPending shop"}),
    ),
    "two hosts: a guest is queued, and no sync runs": Incident(
        [(120, cluster("ab", "protected a b", shop="unprotected a none sync-queued"))], [{"GuestUnprotected shop"}]
    ),
    "two hosts: protection ends every minute, and each resync succeeds": Incident(
        [TWO, *[(40, cluster("ab", "syncing a b full-sync", a=PROGRESS)), (20, TWO[1])] * 9],
        [titles("GuestUnprotected")],
    ),
    "two hosts: the memory is discarded for a long time": Incident(
        [TWO, (180, cluster("ab", "mirrored a b replication-too-slow"))], [], frozenset(titles("GuestOnlyMirrored"))
    ),
    "two hosts: the memory is discarded every minute": Incident(
        [TWO, *[(20, cluster("ab", "mirrored a b memory-sync")), (40, TWO[1])] * 8],
        [],
        frozenset(titles("GuestOnlyMirrored")),
    ),
    "two hosts: the standby is outdated for 15 s": Incident(
        [TWO, (15, cluster("ab", "syncing a b full-sync")), TWO], [], frozenset(titles("StandbyOutdated"))
    ),
    "two hosts: the standby is outdated for 5 s, three times": Incident(
        [TWO, *[(5, cluster("ab", "unprotected a b retrying")), (100, cluster("ab", "mirrored a b"))] * 3],
        [],
        frozenset(titles("StandbyOutdated")),
    ),
    "pair: single scrapes of the standby fail": Incident([PAIR, *[(5, pair(PRIMARY, None)), PAIR] * 9], []),
    "pair: a failed scrape does not delay the page for unprotected guests": Incident(
        [PAIR, (5, pair(None, ACTIVE)), (150, pair({}, ACTIVE))], [titles("GuestUnprotected")]
    ),
    "pair: the only host that reports the guests is lost too": Incident(
        [PAIR, PAIR_FAILS_OVER, (90, pair(None, ACTIVE)), (120, pair(None, None))],
        [A_DOWN, {"HostDown b"}, A_DOWN | titles("GuestMissing")],
    ),
    "pair: the owner is lost, returns, and becomes the standby": Incident(
        [PAIR, PAIR_FAILS_OVER, (180, pair(None, ACTIVE)), (300, pair({}, ACTIVE)), *PAIR_REVERSED], [A_DOWN]
    ),
    "pair: the owner returns, and no operator protects the guests": Incident(
        [PAIR, PAIR_FAILS_OVER, (90, pair(None, ACTIVE)), (750, pair({}, ACTIVE))], [A_DOWN, titles("GuestUnprotected")]
    ),
    "pair: the owner is lost, and its fence fails": Incident(
        [PAIR, PAIR_FAILS_OVER, (180, pair(None, daemons("secondary", "peer-lost", "blocked", "fence-failed")))],
        [A_DOWN | titles("GuestBlocked")],
    ),
    "pair: the standby is lost, and returns": Incident(
        [
            PAIR,
            (180, pair(daemons("primary", "disconnected", "blocked", "peer-unreachable"), None)),
            (90, pair(daemons("primary", "connecting", "blocked", "output-blocked"), {})),
            (120, pair(SENDING, RECEIVING)),
            PAIR,
        ],
        [{"HostDown b", *titles("GuestBlocked")}],
    ),
    "pair: a switchover": Incident(
        [
            (30, pair(PRIMARY, STANDBY | for_all("switchovers_total", 0))),
            (300, pair({}, ACTIVE | for_all("switchovers_total", 1))),
            *PAIR_REVERSED,
        ],
        [],
        SYNC_WARNS,
    ),
    "pair: a split brain ends the primary": Incident(
        [PAIR, (150, pair({}, for_all("split_brain")))], [titles("SplitBrain")]
    ),
    "the job is renamed": Incident([PAIR, (150, {})], [{"NoTargets"}]),
}
