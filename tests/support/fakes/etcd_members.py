"""HostReport.etcd_members, for tests that run no agent."""

from __future__ import annotations

from checkpointd.cluster.reports import MemberReport

# A single member, which runs on another machine or on the reporting host.
ELSEWHERE = {"1": MemberReport(name="etcd0", local=False, healthy=True, usable=True)}
LOCAL = {"1": MemberReport(name="etcd0", local=True, healthy=True, usable=True)}
