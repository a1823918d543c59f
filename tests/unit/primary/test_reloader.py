"""The sources of a running primary's options, and the rule that a reload applies all or nothing."""

from __future__ import annotations

import logging
from argparse import Namespace
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.daemon import options
from checkpointd.daemon.config import PrimaryOptions
from checkpointd.ha.store import OwnershipStore
from checkpointd.primary.reload import Reloader
from checkpointd.util.errors import CheckpointdError, UnsupportedGuestError, UsageError

UUID = "11111111-2222-4333-8444-555555555555"


@pytest.fixture
def file(tmp_path: Path) -> Iterator[Path]:
    path, logger = tmp_path / "checkpointd.toml", logging.getLogger("checkpointd")
    level = logger.level
    path.write_text("")
    yield path
    logger.setLevel(level)


def started(file: Path, **flags: str) -> Reloader:
    args = Namespace(guest="web", config=str(file), **flags)
    return Reloader(partial(options.load, PrimaryOptions, args, {"CHECKPOINTD_INTERVAL": "20ms"}), {})


def test_override_replaces_flag_and_variable_and_an_empty_one_removes_them(file: Path) -> None:
    reloader = started(file, interval="30ms")
    file.write_text('[primary]\ninterval = "10ms"')
    steps: tuple[dict[str, str] | None, ...] = (None, {"interval": "0.04s"}, None, {}, {"interval": ""})
    assert [reloader.reload(each).in_effect["interval"] for each in steps] == ["30ms", "40ms", "40ms", "30ms", "10ms"]
    file.write_text("")
    assert reloader.reload().flags == "the defaults"


@pytest.mark.parametrize(
    "bad", [{"interval": "5"}, {"intervall": "5s"}, {"heartbeat": "1s"}, {"on-peer-loss": "fence"}, {"mode": "colo"}]
)
def test_reload_with_one_bad_option_changes_nothing(file: Path, bad: dict[str, str]) -> None:
    reloader, engine = started(file), Mock()
    reloader.set_guest(OwnershipStore(file.parent), UUID, "It is an HVM guest.")
    before = reloader.current
    with reloader.serving(engine):
        for request in (reloader.check, reloader.reload):
            with pytest.raises(CheckpointdError):
                request({"compression": "off", **bad})
    assert reloader.current == before
    engine.reconfigure.assert_called_once_with(before)


@pytest.mark.parametrize("step", ["check_options", "reconfigure"])
def test_reload_that_the_engine_refuses_does_not_reach_the_next_engine(file: Path, step: str) -> None:
    reloader, engine = started(file), Mock()
    before = reloader.current
    with reloader.serving(engine):
        getattr(engine, step).side_effect = CheckpointdError("Refused.")
        with pytest.raises(CheckpointdError):
            reloader.reload({"compression": "off"})
    assert reloader.current == before


def test_option_that_is_not_reloadable_is_pending_until_it_is_reverted(file: Path) -> None:
    reloader = started(file)
    status = reloader.reload({"buffer-memory": "8MiB", "interval": "1s"})
    assert (status.in_effect, status.pending_restart) == ({"interval": "1s"}, ("buffer-memory",))
    assert reloader.reload().pending_restart == ("buffer-memory",)
    assert reloader.reload({}).pending_restart == ()


def test_option_that_contradicts_the_running_value_of_a_pending_one_is_refused(file: Path) -> None:
    with pytest.raises(UsageError, match="--unsafe-disk"):
        started(file, unsafe_disk="yes").reload({"unsafe-disk": "no", "mode": "colo"})


def test_sighup_between_two_engines_reaches_the_next_one_and_logs_no_secret(
    file: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    reloader, engine = started(file), Mock()
    file.write_text('[primary]\nlog-level = "debug"\nfence-command = "ipmitool -P hunter2"')
    reloader.on_hangup()
    with reloader.serving(engine):
        (configuration,) = engine.reconfigure.call_args.args
    assert configuration.options.fence_command == ("ipmitool", "-P", "hunter2")
    assert logging.getLogger("checkpointd").level == logging.DEBUG
    assert "log-level (info -> debug), fence-command." in caplog.text
    assert "hunter2" not in caplog.text + str(configuration.status)


@pytest.mark.parametrize("mode", ["colo", "disks"])
def test_mode_of_other_host_survives_reloads_until_one_sets_the_mode(file: Path, mode: str) -> None:
    reloader, records = started(file), OwnershipStore(file.parent)
    records.set_peer_mode(UUID, colo=mode == "colo", disks_only=mode == "disks")
    reloader.set_guest(records, UUID, None)
    reloader.check({"mode": "remus"})
    modes = [reloader.reload(each).in_effect.get("mode") for each in ({}, {"mode": "remus"}, {})]
    assert (modes, records.peer_mode(UUID)) == ([mode, "remus", None], None)


def test_colo_mode_that_the_guest_cannot_use_prevents_only_its_first_protection(file: Path) -> None:
    file.write_text('[primary]\nmode = "colo"')
    reloader, records = started(file), OwnershipStore(file.parent)
    with pytest.raises(UnsupportedGuestError):
        reloader.set_guest(records, UUID, "It is an HVM guest.")
    records.update(UUID, lambda old: replace(old, term=1))
    reloader.set_guest(records, UUID, "It is an HVM guest.")
    assert reloader.current.options.mode == "remus"
    assert "It is an HVM guest." in str(reloader.current.status.problem)
    file.write_text("")
    assert reloader.reload().problem is None


def test_each_default_is_shown_in_a_form_that_parses_to_it() -> None:
    defaults = PrimaryOptions(guest="web")
    assert options.load(PrimaryOptions, Namespace(), {}, options.in_effect(defaults)) == defaults


def test_change_keeps_an_earlier_one_that_the_engine_has_not_applied_yet(file: Path) -> None:
    reloader = started(file)
    with reloader.serving(Mock()):
        reloader.reload(changes={"interval": "1s"})
        assert reloader.reload(changes={"compression": "off"}).in_effect == {"interval": "1s", "compression": "off"}
