"""No daemon and no recovery resolves a host name, because the name server may be a guest that is down."""

from __future__ import annotations

import ipaddress
import re
import socket
from pathlib import Path
from typing import Any

import pytest

from checkpointd.admin.cluster import hosts
from checkpointd.cli import main
from checkpointd.cluster.agent import member_probe
from checkpointd.cluster.etcd import Voter
from checkpointd.daemon.http import HealthServer
from checkpointd.hypervisor.embedded.host import bind
from checkpointd.hypervisor.xen.toolstack import requirements
from checkpointd.util.errors import HypervisorError, UsageError
from tests.support import ROOT

NAMES = {"alpha.example": "192.0.2.1", "beta": "192.0.2.2", "own": "127.0.1.1"}


@pytest.fixture
def lookups(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The queries that a name server would have received. It has NAMES."""
    queries: list[str] = []
    getaddrinfo = socket.getaddrinfo

    def by_name(host: str) -> str:
        try:
            return str(ipaddress.ip_address(host))
        except ValueError:
            queries.append(host)
        if host not in NAMES:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return NAMES[host]

    def address_info(host: str, *arguments: Any, flags: int = 0, **options: Any) -> Any:
        options["flags"] = flags
        return getaddrinfo(host if flags & socket.AI_NUMERICHOST else by_name(host), *arguments, **options)

    monkeypatch.setattr(socket, "gethostbyname", by_name)
    monkeypatch.setattr(socket, "getaddrinfo", address_info)
    monkeypatch.setattr(socket, "getfqdn", queries.append)
    return queries


@pytest.mark.usefixtures("lookups")
@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("primary web --secondary beta", "`--secondary 192.0.2.2`"),
        ("primary web --secondary fd77:1::2,beta,alpha.example:1:2", "`--secondary fd77:1::2,192.0.2.2,192.0.2.1:1:2`"),
        ("primary web --metrics beta:auto", "`--metrics 192.0.2.2:auto`"),
        ("check web --secondary unknown", "Pass an IP address to --secondary."),
        ("secondary --listen beta", "`--listen 192.0.2.2`"),
        ("secondary --listen own", "Pass an IP address to --listen."),
        ("agent --metrics alpha.example:9", "`--metrics 192.0.2.1:9`"),
        ("cluster join --etcd https://[::1],https://beta:2379/", "`--etcd https://[::1],https://192.0.2.2:2379/`"),
    ],
)
def test_name_in_a_flag_is_refused_with_the_corrected_flag(
    line: str, hint: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main.main(line.split()) == UsageError.exit_code
    assert hint in capsys.readouterr().err


@pytest.mark.usefixtures("lookups")
@pytest.mark.parametrize(("given", "corrected"), [("beta", "192.0.2.2"), ("192.0.2.9,beta", "192.0.2.9,192.0.2.2")])
def test_join_refuses_a_name_as_the_address(given: str, corrected: str) -> None:
    with pytest.raises(UsageError, match=f"`--address {corrected}`"):
        hosts._entry(hosts.JoinRequest(endpoints=(), address=given), "beta", "key", None)


@pytest.mark.parametrize(
    "text", ['[primary]\nsecondary = "beta"', '[secondary]\nlisten = "beta"', '[agent]\nmetrics = "beta:1"']
)
def test_name_in_the_file_is_refused_without_a_lookup(
    tmp_path: Path, lookups: list[str], text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (file := tmp_path / "c.toml").write_text(text)
    assert main.main([text[1 : text.index("]")], "--config", str(file)]) == UsageError.exit_code
    assert ("'beta' is not an IP address" in capsys.readouterr().err, lookups) == (True, [])


def test_listeners_and_probes_query_no_name_server(lookups: list[str]) -> None:
    with HealthServer("127.0.0.1", 0, metrics=str, live=list, ready=list):
        pass
    bind("localhost:0").close()
    with pytest.raises(HypervisorError, match="not an IP address"):
        bind("own:0")
    by_loopback, by_name = (requirements._listener("VNC", host, 0).probe for host in ("localhost", "own"))
    assert by_loopback and by_name and by_loopback(Path())  # noqa: PT018
    with pytest.raises(socket.gaierror):
        by_name(Path())
    member = Voter("m", ["https://beta:2380"], ["https://beta:2379"])
    assert member_probe._runs_here(member, ["https://192.0.2.2:2379"], set()) is None
    assert lookups == []


def test_only_reviewed_modules_can_resolve_a_name() -> None:
    resolves = re.compile(r"gethostby|getfqdn|getnameinfo|HTTPServer|urlopen|getaddrinfo\((?!.*AI_NUMERICHOST)")
    sources = (path for top in ("checkpointd", "primary", "secondary") for path in (ROOT / top).rglob("*.py"))
    assert {str(path.resolve().relative_to(ROOT)) for path in sources if resolves.search(path.read_text())} == {
        "checkpointd/daemon/options.py",  # for the error about a flag
        "checkpointd/admin/switchover.py",  # compares an operator's --to with the peer
        "checkpointd/admin/cluster/hosts.py",  # this and the next pass only IP addresses
        "checkpointd/hypervisor/embedded/host.py",
    }
