"""The [[fence]] tables and the options files: bad ones get a clear error, and no password is disclosed."""

from __future__ import annotations

import argparse
from pathlib import Path

import pytest

from checkpointd.daemon import options
from checkpointd.daemon.config import PrimaryOptions, SecondaryOptions
from checkpointd.ha.fencing.base import FenceTarget, HostFence
from checkpointd.ha.fencing.device import DeviceFence
from checkpointd.ha.fencing.factory import host_fence
from checkpointd.util.errors import UsageError
from checkpointd.util.fence_device import FenceDevice
from tests.support.harness.processes import TIMEOUT

PASSWORD = "open-sesame"
TARGET = FenceTarget("uuid", "web", 4, "192.0.2.1", "a1")
TABLE = '[[fence]]\nhost = "192.0.2.1"\nagent = "fence_ipmilan"\noptions = "/etc/bmc"\n'
POWER_ACTIONS = '<action name="off" /><action name="status" /><action name="reboot" />'


def load(tmp_path: Path, text: str) -> tuple[PrimaryOptions, SecondaryOptions]:
    (file := tmp_path / "config.toml").write_text(text)
    given = argparse.Namespace(config=str(file), domid="4")
    return options.load(PrimaryOptions, given, {}), options.load(SecondaryOptions, given, {})


def test_table_with_several_addresses_applies_to_each(tmp_path: Path) -> None:
    _, secondary = load(tmp_path, TABLE.replace("192.0.2.1", "192.0.2.1, 2001:DB8:0::1"))
    for address, found in (("192.0.2.1", True), ("2001:db8::1", True), ("192.0.2.10", False)):
        assert (host_fence(secondary, FenceTarget("uuid", "web", 4, address, "a1")) is not None) == found


def test_tables_apply_to_both_roles_by_address(tmp_path: Path) -> None:
    more = '[[fence]]\nhost = "192.0.2.1"\nagent = "fence_apc"\noptions = ["/etc/left", "/etc/right"]\n'
    more += TABLE.replace("192.0.2.1", "2001:DB8:0::1")
    primary, secondary = load(tmp_path, f'{TABLE}{more}[secondary]\nfence-command = "custom"\n')
    assert primary.fence_devices == secondary.fence_devices
    assert primary.fence_devices[1] == FenceDevice(("192.0.2.1",), "fence_apc", (Path("/etc/left"), Path("/etc/right")))
    addresses = ("192.0.2.1", "::ffff:192.0.2.1", "2001:db8::1", "192.0.2.9")
    targets = [FenceTarget("uuid", "web", 4, address, "a1") for address in addresses]
    both = "fence_ipmilan, then fence_apc"
    assert [str(host_fence(secondary, target)) for target in targets] == [both, both, "fence_ipmilan", "custom"]
    assert host_fence(primary, targets[-1]) is None


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (TABLE.replace("[[fence]]", "[fence]"), "with double brackets"),
        (f'{TABLE}password = "{PASSWORD}"\n', "number 1: must have exactly the keys host, agent, options"),
        (TABLE + TABLE.replace("192.0.2.1", "alpha"), "number 2: host must be an IP address"),
        (TABLE.replace("fence_ipmilan", f"fence_ipmilan -p {PASSWORD}"), "without arguments"),
        (TABLE.replace("/etc/bmc", f"password={PASSWORD}"), "absolute path"),
        (TABLE.replace('"/etc/bmc"', "[]"), "absolute path"),
        ('[primary]\non-peer-loss = "fence"\n', "--on-peer-loss fence requires a [[fence]] table"),
    ],
)
def test_invalid_table_is_refused(tmp_path: Path, text: str, error: str) -> None:
    with pytest.raises(UsageError) as raised:
        load(tmp_path, text)
    assert error in str(raised.value)
    assert PASSWORD not in str(raised.value)


def fence(tmp_path: Path, script: str, text: str = f"password={PASSWORD}\n", actions: str = POWER_ACTIONS) -> HostFence:
    """Return a fence whose agent runs the shell `script` for each action, with the options file `text`."""
    agent, file = tmp_path / "agent", tmp_path / "options"
    metadata = f'<parameter name="password" />{actions}'
    agent.write_text(f"#!/bin/sh\n[ \"$*\" = '-o metadata' ] && echo '{metadata}' && exit\n{script}\n")
    agent.chmod(0o700)
    file.touch(0o600)
    file.write_text(text)
    return DeviceFence([FenceDevice((TARGET.address,), str(agent), (file,))], TARGET, tmp_path / "run")


def test_password_is_only_in_the_input_and_is_redacted(tmp_path: Path) -> None:
    script = f"cat /proc/$$/cmdline /proc/$$/environ >{tmp_path}/visible; echo warning; echo refused $(cat); exit 1"
    result = fence(tmp_path, script, f'# BMC\n\npassword="{PASSWORD}"\n').fence(TIMEOUT)
    assert result.detail.endswith('`off` failed (exit code 1): refused password="***" action=off')
    written = [tmp_path / "visible", *(tmp_path / "run" / "fence").iterdir()]
    assert [file for file in written if PASSWORD.encode() in file.read_bytes()] == []


@pytest.mark.parametrize("script", ["exit 2", "grep -q action=off"])
def test_fence_needs_success_of_off_and_status_off(tmp_path: Path, script: str) -> None:
    """A shell or Python also exits with 2 if it cannot read its script."""
    assert not fence(tmp_path, script).fence(TIMEOUT).fenced


def test_fence_power_stays_on_fails_at_the_timeout(tmp_path: Path) -> None:
    result = fence(tmp_path, "exit 0").fence(0.4)
    assert not result.fenced
    assert "after 0.4 s" in result.detail


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (f"# BMC\n{PASSWORD}\n", "line 2 is not name=value"),
        (f"password = {PASSWORD}\n", "line 1 is not name=value"),
        (f"{PASSWORD}=\n", "line 1 is not an option"),
        ("action=reboot\n", "line 1 sets the action"),
    ],
)
def test_invalid_options_file_is_reported_by_line(tmp_path: Path, text: str, error: str) -> None:
    invalid = fence(tmp_path, f"touch {tmp_path}/ran", text)
    for message in str(invalid.check()), invalid.fence(TIMEOUT).detail:
        assert error in message
        assert PASSWORD not in message
    assert not (tmp_path / "ran").exists()


def test_precheck_reports_readable_or_missing_file_and_missing_agent(tmp_path: Path) -> None:
    checked = fence(tmp_path, "exit 0")
    assert checked.precheck() is None
    (tmp_path / "options").chmod(0o640)
    assert "chmod 600" in str(checked.precheck())
    (tmp_path / "options").unlink()
    assert "No such file" in str(checked.precheck())
    (tmp_path / "agent").unlink()
    assert "is not installed" in str(checked.precheck())


def test_storage_fence_agent_is_refused(tmp_path: Path) -> None:
    """Agents such as fence_scsi leave the guest running and on the network."""
    storage = fence(tmp_path, "grep -q action=off || exit 2", actions=POWER_ACTIONS.replace("reboot", "on"))
    assert "not an agent for a power switch" in storage.fence(TIMEOUT).detail


@pytest.mark.parametrize(
    ("address", "is_refused"), [("bmc.example", True), ("192.0.2.9", False), ("fd77::9", False), ("localhost", False)]
)
def test_check_refuses_a_device_with_a_host_name(tmp_path: Path, address: str, is_refused: bool) -> None:
    metadata = f'<parameter name="ip" />{POWER_ACTIONS}'
    problem = fence(tmp_path, "exit 0", f"ip={address}\n", metadata).check()
    assert "needs a name server" in str(problem) if is_refused else problem is None


@pytest.mark.parametrize("options", ["plug=beta\n", "port_as_ip=1\nplug=beta\n", "port=beta\nport-as-ip=1\n"])
def test_check_refuses_a_named_outlet_only_if_it_is_the_address(tmp_path: Path, options: str) -> None:
    metadata = "".join(f'<parameter name="{name}" />' for name in ("plug", "port", "port_as_ip")) + POWER_ACTIONS
    problem = fence(tmp_path, "exit 0", options, metadata).check()
    assert "needs a name server" in str(problem) if "ip=" in options else problem is None
