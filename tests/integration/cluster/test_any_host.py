"""Commands on each host of a cluster of real agents (docs/guide/scripting.md)."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from checkpointd.cli import main
from checkpointd.daemon.paths import RUN_VARIABLE, STATE_VARIABLE
from deploy.demos.cluster_rig import ClusterHost, ClusterRig
from tests.support.rigs.cluster_clocks import use_skipping_clocks


@pytest.mark.slow
def test_commands_reach_the_guests_host_and_appear_in_every_history(
    tmp_path: Path, short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(host: ClusterHost, line: str, code: int = 0) -> Any:
        with monkeypatch.context() as patch:
            for name in (RUN_VARIABLE, STATE_VARIABLE):
                patch.setenv(name, host.environment[name])
            assert main.main([*line.split(), "--json"]) == code, capsys.readouterr()
        return json.loads(capsys.readouterr().out)

    monkeypatch.setenv("SUDO_USER", "alice")
    use_skipping_clocks(tmp_path, monkeypatch)
    with ClusterRig(short_tmp_path, members=1) as rig:
        alpha, beta, gamma = rig.hosts.values()
        alpha.create_guest("web", "--memory", "16MiB", "--disk", "1MiB")
        gamma.wait_for(lambda status: bool(status["hosts"][0]["other_guests"]), "the unprotected guest")
        estimate = run(gamma, "check web --estimate")
        assert (estimate["forwarded_to"], bool(estimate["sample"])) == ("alpha", True)
        assert run(gamma, "protect web --standby beta")["changed"]
        assert [run(host, "check web").get("forwarded_to") for host in (alpha, beta)] == [None, "alpha"]
        assert not run(gamma, f"reload web --run-dir {gamma.run_dir}")["changed"]
        assert run(beta, "disk resize web", 4)["error"]["message"].startswith("alpha: web has no disk with")
        for host, line, other in (
            (gamma, "disk quiesce web true", "beta"),
            (beta, "check web --fence-check id", "alpha"),
        ):
            assert f"Run on {other}: `checkpointd {line} --json`" in run(host, line, 30)["error"]["message"]

        commands = [(each["host"], each["command"]) for each in run(alpha, "history web")["events"] if each["command"]]
        assert [
            (host, each["user"], each["arguments"][0], each["exit_code"], each["forwarded_to"])
            for host, each in commands
        ] == [
            ("gamma", "alice", "protect", 0, None),
            ("gamma", "alice", "reload", 0, "alpha"),
            ("beta", "alice", "disk", 4, "alpha"),
            ("gamma", "alice", "disk", 30, None),
        ]
