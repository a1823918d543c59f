"""The catalogue of the campaigns, and the evidence report's tables of campaigns and of tests on Xen."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import Any

from tests.support.docs import report
from tests.support.docs.tables import table

CAMPAIGNS, XEN_TESTS = "campaigns", "xen-tests"  # each is a kind of run, and a section of the report
NOT_RUN = "**not run**"


@dataclass(frozen=True, slots=True)
class Campaign:
    tests: str  # pytest's arguments, with a file of tests/campaign first
    claim: str  # what a pass shows
    size: str  # a format string. Its fields are `rounds`, and each line of the run's counts
    method: str = ""  # the anchor of its section in docs/design/campaigns.md


def _simulation(name: str, selection: str, claim: str) -> dict[str, Campaign]:
    """Return the campaigns that run one kind of schedule for a pair and for a cluster."""
    return {
        f"{name}-{mode}": Campaign(
            f"test_models.py -k '{selection} and {mode}'", claim.format(mode), "{rounds} schedules", "simulation"
        )
        for mode in ("pair", "cluster")
    }


# By the name that each passes to Run, in the order of the report.
CATALOGUE = {
    "cluster": Campaign(
        "test_cluster_faults.py",
        "Overlapping faults lose no acknowledged disk write, and every guest becomes protected again.",
        "{Faults[in all]:,} faults, with {Terms, by cause[failover]:,} failovers and {Terms, by cause[boot]:,} boots",
        "cluster",
    ),
    "site-failures": Campaign(
        "test_site_failures.py",
        "After both hosts have lost power, the guest serves again without a command, and with every write.",
        "{rounds} site failures",
        "site-failures",
    ),
    "partial-failures": Campaign(
        "test_partial_failures.py -k random",
        "`protected` is true while a disk, a cable, etcd or an agent fails.",
        "{rounds} rounds",
        "partial-failures",
    ),
    "directed-partial-failures": Campaign(
        "test_partial_failures.py -k directed",
        "The same holds for fixed combinations of faults.",
        "{rounds} rounds",
        "partial-failures",
    ),
    "slow-standby": Campaign(
        "test_slow_standby.py",
        "A slow standby delays no client beyond `--max-output-delay`, and protects each guest that fits.",
        "{rounds} rounds",
        "slow-standby",
    ),
    "storage": Campaign(
        "test_operators.py -k destroys",
        "Commands, restores and replaced volumes destroy no acknowledged write without consent.",
        "{Operations[in all]:,} operations",
        "storage-operator",
    ),
    "storage-planted": Campaign(
        "test_operators.py -k planted", "That campaign detects a planted bug.", "each configuration", "storage-operator"
    ),
    "operators": Campaign(
        "test_operators.py -k random",
        "The documented commands restore a pair's protection after bursts of faults.",
        "{Totals[faults]:,} faults",
        "random-operators",
    ),
    "partition": Campaign(
        "test_partition.py",
        "Two hosts that can fence each other never leave two copies running.",
        "{rounds} rounds",
        "network-partition",
    ),
    "kills": Campaign(
        "test_kills_campaign.py -k remus",
        "A process that is killed at any point loses no reply.",
        "{rounds} rounds",
        "kills",
    ),
    "colo-kills": Campaign(
        "test_kills_campaign.py -k colo", "The same holds in COLO mode.", "{rounds} rounds", "kills"
    ),
    "switchover-kills": Campaign(
        "test_switchover_kills.py",
        "An interrupted switchover leaves one running guest, with every write.",
        "{rounds} rounds",
        "kills",
    ),
    "random-faults": Campaign(
        "test_random_faults.py",
        "The replica equals the guest after cut links, lost messages, failed hypercalls and ballooning.",
        "{rounds} rounds",
    ),
    "power-cuts": Campaign(
        "test_power_cuts.py",
        "After a power cut, the replica's disks are one epoch, or are marked inconsistent.",
        "{rounds} schedules",
        "power-cuts",
    ),
    "light-epochs": Campaign(
        "test_light_epochs.py",
        "Linux in QEMU, without Xen, loses no commit or connection in a failover from a light epoch.",
        "{rounds} failovers",
        "light-epochs",
    ),
    "device_settings": Campaign(
        "test_device_settings.py",
        "Linux in QEMU, without Xen, keeps the settings of its NICs and disks in failovers.",
        "{rounds} boots",
        "device-settings",
    ),
    "rolling-reboot": Campaign(
        "test_rolling_reboot.py",
        "A reboot of every host in turn stops no guest.",
        "{rounds} procedures",
        "rolling-reboot",
    ),
    "interruptions": Campaign(
        "test_interruptions.py",
        "A link outage or the restart of a daemon boots no guest, and resends under a quarter of the memory.",
        "{rounds} interruptions",
        "interruptions",
    ),
    "soak": Campaign(
        "test_soak.py",
        "Memory, descriptors and threads stay constant after a warm-up.",
        "{Checked[epochs of each guest]:,} epochs",
    ),
    "dashboard": Campaign(
        "test_dashboard.py",
        "With Prometheus and Alertmanager, a lost host sends one page, and planned work none.",
        "{rounds} scenarios",
    ),
    "dashboard_browser": Campaign(
        "test_dashboard_browser.py", "In Chromium, the dashboard follows each outage.", "{rounds} scenarios"
    ),
    "cluster_life_cycle": Campaign(
        "test_cluster_life_cycle.py", "The guide's commands lead from a pair to `unprotect`.", "{rounds} scenario"
    ),
    "earlier_layouts": Campaign(
        "test_earlier_layouts.py",
        "A site that a development version with state version 1 has left boots its guest with every write.",
        "{rounds} scenarios",
    ),
    "cluster_rebuild": Campaign(
        "test_cluster_rebuild.py",
        "A cluster recovers from a restore of etcd, and from overrides without a quorum.",
        "{rounds} scenarios",
    ),
    "unfit_owner": Campaign(
        "test_unfit_owner.py", "A guest leaves an owner whose storage or network fails.", "{rounds} scenarios"
    ),
    **_simulation("simulation", "schedules", "Random faults violate no invariant of a simulated {}."),
    **_simulation(
        "simulated-liveness", "permanent", "A simulated {} serves despite permanent faults, if a copy may run."
    ),
    **_simulation("simulated-search", "search", "A simulated {} survives a second fault at any step after the first."),
    **_simulation("simulated-promise", "promise", "`protected` is true under partial failures of a simulated {}."),
    "simulated-planned-work": Campaign(
        "test_models.py -k planned",
        "Planned work keeps simulated guests running and protected.",
        "{rounds} schedules",
        "simulation",
    ),
    "models": Campaign(
        "test_models.py -k examples",
        "The state machines keep their invariants in random sequences of events.",
        "{Examples[primary/machine]:,} sequences for the primary, {Examples[secondary/machine]:,} for the secondary",
    ),
}


def campaign_table() -> str:
    """Return a row for each campaign of the catalogue, with the size and the result of its latest run."""
    runs, rows = report.runs(CAMPAIGNS), []
    for name, campaign in CATALOGUE.items():
        title = f"[{name}](../design/campaigns.md#{campaign.method})" if campaign.method else name
        size, result = (_size(campaign, run), run["result"]) if (run := runs.get(name)) else ("", NOT_RUN)
        rows.append((title, campaign.claim, size, result, f"`deploy/test --campaign tests/campaign/{campaign.tests}`"))
    return table(("campaign", "what it verifies", "size", "result", "command"), rows)


def _size(campaign: Campaign, run: report.Run) -> str:
    """Return the size of a run. A count that it has not reached is 0."""
    fields: dict[str, Any] = defaultdict(Counter, {line: Counter(counts) for line, counts in run["counts"].items()})
    fields["rounds"] = run["rounds"] or 0
    return campaign.size.format_map(fields)


def xen_table() -> str:
    """Return a row for each recorded test of tests/system/xen."""
    rows = [(f"`{run['test']}`", run["xen"], run["result"]) for run in report.runs(XEN_TESTS).values()]
    return table(("test", "Xen", "result"), rows)


def sections() -> dict[str, str]:
    """Return the sections of the evidence report that are generated from runs.json."""
    return {CAMPAIGNS: campaign_table(), XEN_TESTS: xen_table()}


def record(kind: str, name: str, run: report.Run) -> None:
    """Replace the latest run of a campaign or a test, and update the report."""
    report.record(kind, name, run, report.EVIDENCE, sections)
