"""No value from etcd or from another host selects a program or a path outside this host's allow-lists."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from dataclasses import fields, replace
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from checkpointd.cli.protect import merged_options
from checkpointd.cluster import store
from checkpointd.cluster.agent.handlers import BlockingHandlers
from checkpointd.cluster.local import daemons
from checkpointd.cluster.local.local_host import LocalHost
from checkpointd.cluster.machine import actions as a
from checkpointd.daemon import dispatch, options
from checkpointd.daemon.config import PER_GUEST, AgentOptions, PrimaryOptions, SecondaryOptions
from checkpointd.ha import requests
from checkpointd.ha.ownership import Lineage
from checkpointd.ha.schema import Change, ClusterState, GuestSpec, Host
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.hypervisor.base import Capacity, DomainInfo, DomainState, HostIdentity, LocalGuest
from checkpointd.hypervisor.xen import hypervisor as xen
from checkpointd.hypervisor.xen.toolstack import config_file
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.guest.readiness import ReadinessCheck
from checkpointd.util import codec
from checkpointd.util.definition import Edit
from checkpointd.util.errors import ClusterError, HypervisorError, UsageError
from tests.support.fakes.xl_configs import disk, xl_config

UUID, OTHER = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11", "0b0e5f0c-7a55-4a0e-8d3c-2d1f3a9b7c22"
HOST = Host(name="alpha", key="a", address="127.0.0.1", agent_port=1, control_port=2, bulk_port=3)
PEER = replace(HOST, name="beta", key="b")
REFUSAL = "refuses the guest's configuration"


def guest(volume: Path | None = None, changes: dict[str, Any] | None = None) -> DomainInfo:
    disks = [disk("xvda", pdev_path=str(volume), format="raw")] if volume else []
    config = xl_config(
        "pvh", {"c_info/name": "web", "c_info/uuid": UUID, "disks": disks, "nics": [], **(changes or {})}
    )
    return DomainInfo(
        UUID, 4, "web", 1, 1, "xen", HostIdentity("", 0, 0), {"xl": config}, {"xvda": 4096} if volume else {}
    )


@pytest.fixture
def local(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalHost]:
    """A Xen host without Xen. The test must start no process, and create nothing in `etc`."""
    for name in ("images", "etc"):
        (tmp_path / name).mkdir()
    (tmp_path / "images/link").symlink_to("../etc")
    (config := tmp_path / "toml").write_text(f'[secondary]\nhypervisor = "xen"\nstorage-paths = "{tmp_path}/images"')
    for name in ("open_libs", "versions", "LocalXenDomains"):
        monkeypatch.setattr(xen, name, MagicMock())
    host = LocalHost(run_dir=tmp_path / "run", state_dir=tmp_path / "state", host=HOST, config=config)
    monkeypatch.setattr(host.hypervisor, "guests", dict)
    monkeypatch.setattr(host.hypervisor, "capacity", lambda: Capacity(1 << 40, 1 << 40))
    monkeypatch.setattr(subprocess, "Popen", started := Mock(side_effect=OSError))
    yield host
    assert not started.called
    assert not list((tmp_path / "etc").iterdir())


def handlers_of(local: LocalHost) -> dispatch.Handlers:
    return BlockingHandlers(AgentOptions(), local, ClusterState).handlers()


def reply(local: LocalHost, request: dispatch.Request[Any]) -> str:
    dispatcher = dispatch.Dispatcher(handlers_of(local), ClusterError)
    return dispatcher.execute(dispatcher.decode(dispatch.encode(request))).decode()


def assert_not_started(local: LocalHost, info: DomainInfo, patch: pytest.MonkeyPatch) -> None:
    """Check a boot, `configure`, the readiness check, and `protect` on the standby and on the owner."""
    for spec in (GuestSpec(info=info), GuestSpec(info=guest(), change=Change(info, HOST.id))):
        assert REFUSAL in str(local.executor.execute(a.BootGuest(UUID, spec)))
    patch.setattr(config_file, "parse", lambda text, _: text)
    patch.setattr(config_file, "_require_supported", Mock())
    assert REFUSAL in reply(local, requests.Redefine(GuestSpec(info=guest()), Edit(xl_config=info.restore_config)))
    assert REFUSAL in str(ReadinessCheck(SecondaryOptions(), local.hypervisor, list).problem(info))
    assert REFUSAL in reply(local, requests.PrepareStandby(GuestSpec(info=info), PEER, {}))
    assert REFUSAL in reply(local, requests.CheckStandby(GuestSpec(info=info), PEER, {}))
    patch.setattr(local.hypervisor, "guests", lambda: {UUID: LocalGuest(DomainState.RUNNING, info)})
    patch.setattr(local.domains, "describe", lambda info: info)
    patch.setattr("checkpointd.cluster.local.admission.run_checks", lambda _: [])
    patch.setattr("checkpointd.cluster.local.admission.gather_local", lambda _: (None, None))
    assert REFUSAL in reply(local, requests.PlanConversion(UUID, (), virtio=False))


@pytest.mark.parametrize("name", ["etc/web.sh", "images/../etc/web.sh", "images/link/web.sh"])
def test_volume_outside_storage_is_refused_by_every_use(
    local: LocalHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    info = guest(tmp_path / name)
    values = {"info": info, "old": guest(), "new": info, "spec": GuestSpec(info=info), "owner": PEER}
    values |= {"sparse": {}, "added": {}, "source": None}
    kinds: set[Any] = set(handlers_of(local)) - {requests.CheckColo, requests.Redefine}  # pure; tested below
    described = [kind for kind in kinds if {"DomainInfo", "GuestSpec"} & {each.type for each in fields(kind)}]
    assert requests.PrepareStandby in described
    for kind in described:
        assert REFUSAL in reply(local, kind(*(values[each.name] for each in fields(kind)))), kind
    with pytest.raises(HypervisorError, match=REFUSAL):  # as in the sessions of a primary and of a learner
        OverwriteCheck(local.records, local.hypervisor, UUID).check(info, Lineage(("g",)), None)
    with pytest.raises(HypervisorError, match=REFUSAL):
        local.hypervisor.volumes(info)
    assert_not_started(local, info, monkeypatch)


@pytest.mark.parametrize(
    "changes",
    [
        {"b_info/bootloader": "/bin/sh"},
        {"b_info/device_model": "/bin/sh", "vfbs": [{}]},
        {"b_info/bootloader": None, "b_info/ramdisk": "IMAGES/link/shadow"},
        {"disks": [{"vdev": "xvdb", "pdev_path": "IMAGES/link/shadow"}]},
        {"p9s": [{"path": "/"}]},
    ],
)
def test_privileged_setting_is_refused_by_every_use(
    local: LocalHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, changes: dict[str, Any]
) -> None:
    changes = json.loads(json.dumps(changes).replace("IMAGES", f"{tmp_path}/images"))
    assert_not_started(local, guest(changes=changes), monkeypatch)


def test_option_of_the_host_never_reaches_a_primary(local: LocalHost, monkeypatch: pytest.MonkeyPatch) -> None:
    others = options.rows(PrimaryOptions).keys() - PER_GUEST
    attempts = [{name: text} for name in (*others, *map(options.name_of, others)) for text in ("/bin/sh", "")]
    for given in attempts:
        assert "not applied" in str(local.executor.execute(a.StartEngine(UUID, GuestSpec(info=guest(), options=given))))
    monkeypatch.setattr(local.daemons, "entry", Mock())
    monkeypatch.setattr(daemons, "send_command", sent := Mock())
    for given in attempts:
        assert "not applied" in str(local.executor.execute(a.ReloadEngine(UUID, given)))
        assert "not applied" in reply(local, requests.CheckOptions(UUID, given))
        assert merged_options({}, given) == {}, "`protect` removes it"
    assert not sent.called


def test_options_of_a_guest_have_no_free_text() -> None:
    for name in PER_GUEST:
        kind = options.rows(PrimaryOptions)[name].kind
        assert kind.metavar in ("TIME", "SIZE", "PERCENT", "N", "IP") or "|" in kind.metavar
        assert not name.startswith(("unsafe", "fence", "on_peer_loss"))


@pytest.mark.parametrize("name", ["..", "-f", "*", "a\nb", "a b", "/../../etc/a"])
def test_name_that_becomes_a_path_is_not_decoded(local: LocalHost, name: str) -> None:
    with pytest.raises(UsageError, match="disks"):
        reply(local, requests.SparseDisks(replace(guest(), disks={name: 4096})))
    with pytest.raises(UsageError, match="UUID"):
        reply(local, requests.SampleReplica(name))


@pytest.mark.parametrize(("key", "changed"), [(UUID, UUID), ("..", UUID), ("*", UUID), (OTHER, UUID), (UUID, OTHER)])
def test_key_in_etcd_must_be_the_uuid_of_its_spec(key: str, changed: str) -> None:
    spec = GuestSpec(info=guest(), change=Change(replace(guest(), uuid=changed), HOST.id))
    record = TermRecord(1, HOST.id, None, Cause.PROTECT)
    state = store.decode_state({store.spec_key(key): codec.dumps(spec), store.record_key(key): codec.dumps(record)})
    assert (key in state.guests, key in state.frozen_guests) == (key == changed, key != changed)


def test_reload_adds_and_withdraws_a_storage_path(local: LocalHost, tmp_path: Path) -> None:
    info, config = guest(tmp_path / "etc/web.img"), tmp_path / "toml"
    check, before = ReadinessCheck(SecondaryOptions(), local.hypervisor, list), config.read_text()
    config.write_text(before.replace("/images", "/etc"))
    local.reload_allow_lists()
    local.hypervisor.require_allowed(info)
    config.write_text(before)
    local.reload_allow_lists()
    assert REFUSAL in str(check.problem(info))


def test_secondary_follows_each_change_of_the_agents_lists(
    local: LocalHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local.daemons, "entry", lambda _: "secondary")
    monkeypatch.setattr(daemons, "send_command", sent := Mock())
    local.reload_allow_lists()
    (tmp_path / "toml").write_text('[secondary]\nstorage-paths = "/srv/new"')
    for _ in range(2):
        local.reload_allow_lists()
    assert [call.args[:2] for call in sent.call_args_list] == [("secondary", requests.ReloadSecondary())]
