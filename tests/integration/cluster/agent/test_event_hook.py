"""The event hook of real agents, in a cluster and outside one."""

from __future__ import annotations

from pathlib import Path

import pytest

from checkpointd.daemon import event_hook, history
from deploy.demos.cluster_rig import ClusterHost, ClusterRig
from tests.support.docs.examples import code_block
from tests.support.harness.processes import until
from tests.support.rigs.cluster_clocks import time_out_owner, use_skipping_clocks


def install(path: Path, script: str) -> None:
    path.write_text(script)
    path.chmod(0o755)


def text_of(path: Path) -> str:
    return path.read_text() if path.exists() else ""


def test_failover_completes_while_the_hook_hangs_and_the_guides_script_then_mails_it(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hook of each host floods its output until the failover has completed."""
    directory, received, mails = short_tmp_path, '"$CHECKPOINTD_STATE_DIR/received"', short_tmp_path / "mails"
    install(directory / "mail", f'#!/bin/sh\necho "$2" >>{mails}\n')
    install(directory / "checkpointd", "#!/bin/sh\n")  # `status` would wait for alpha, with a lengthened timeout
    install(directory / "example", code_block("guide/scripting.md", "mail -s").lstrip())
    wait = f"until [ -e {directory}/go ]; do head -c 1M /dev/zero; done"
    install(directory / "hook", f"#!/bin/sh\ncat >>{received}\n{wait}\nPATH={directory}:$PATH exec example\n")
    monkeypatch.setenv("CHECKPOINTD_EVENT_HOOK", str(directory / "hook"))
    use_skipping_clocks(directory, monkeypatch)
    with ClusterRig(directory, ("alpha", "beta"), members=1) as rig:
        alpha, beta = rig.hosts.values()

        def events() -> list[history.StateChange | None]:
            return list(map(history.parse, text_of(beta.state_dir / "received").encode().splitlines()))

        until((beta.state_dir / event_hook.POSITIONS).exists, "the start of the hook")
        alpha.create_guest("web", "--memory", "4MiB")
        alpha.run("protect", "web")
        until(lambda: beta.status("secondary")["domains"][0]["state"] == "standby" and events(), "the first event")
        alpha.power_off()
        time_out_owner(beta)
        until(lambda: beta.hypervisor.domains(), "the failover")
        assert len(events()) == 1

        (directory / "go").touch()
        until(lambda: "web, secondary: promoting -> active" in text_of(mails), "the mail")
        until(lambda: events() == history.read(beta.state_dir), "all events of the history")


def test_agent_outside_a_cluster_runs_the_hook(short_tmp_path: Path) -> None:
    with ClusterHost(short_tmp_path / "a", "alpha") as host:
        received = short_tmp_path / "received"
        host.start("agent", "agent", "--no-metrics", f"--event-hook=sh -c 'cat >>{received}'").ready()
        until((host.state_dir / event_hook.POSITIONS).exists, "the start of the hook")
        host.run("keys", "renew", "--force")
        until(lambda: '"exited"' in text_of(received), "the event of the command")
