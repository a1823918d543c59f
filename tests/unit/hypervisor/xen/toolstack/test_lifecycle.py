"""At a guest's end we do the toolstack's part, as the guest's configuration has it, if nobody else does."""

from __future__ import annotations

import json
import logging
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from checkpointd.hypervisor.base import DomainInfo, EndReason
from checkpointd.hypervisor.xen.lib import ffi, lib
from checkpointd.hypervisor.xen.toolstack import lifecycle, recreate
from checkpointd.hypervisor.xen.toolstack.lifecycle import ShutdownAction, decide, handle_shutdown
from checkpointd.hypervisor.xen.versions import XenVersion
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import HostIdentity
from tests.support.fakes.scripts import script

UUID = "2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11"
ATTACHED = json.dumps({"c_info": {"name": "shop"}, "on_reboot": "restart"})  # when protection began
INFO = DomainInfo(UUID, 4, "shop", 1 << 20, 40960, "xen", HostIdentity("b", 0, 0), {"xl": ATTACHED})

POWEROFF, REBOOT, CRASH = (lib.XEN_SHUTDOWN_POWEROFF, lib.XEN_SHUTDOWN_REBOOT, lib.XEN_SHUTDOWN_CRASH)


@pytest.mark.parametrize(
    ("code", "config", "deed"),
    [
        (POWEROFF, {}, ShutdownAction.DESTROY),  # libxl leaves its default out
        (POWEROFF, {"on_poweroff": "preserve"}, ShutdownAction.LEAVE),
        (POWEROFF, {"on_reboot": "restart"}, ShutdownAction.DESTROY),
        (REBOOT, {"on_reboot": "restart"}, ShutdownAction.RESTART),
        (REBOOT, {}, ShutdownAction.DESTROY),
        (REBOOT, {"on_reboot": "restart_rename"}, ShutdownAction.LEAVE),
        (CRASH, {"on_crash": "restart", "on_watchdog": "destroy"}, ShutdownAction.RESTART),
        (CRASH, {"on_crash": "coredump_restart"}, ShutdownAction.LEAVE),
        (lib.XEN_SHUTDOWN_WATCHDOG, {"on_crash": "preserve", "on_watchdog": "restart"}, ShutdownAction.RESTART),
        (lib.XEN_SHUTDOWN_SOFT_RESET, {"on_soft_reset": "soft_reset"}, ShutdownAction.RESTART),
        (CRASH, {"on_crash": "of a later libxl"}, ShutdownAction.LEAVE),
        (200, {"on_crash": "restart"}, ShutdownAction.DESTROY),  # a reason of the guest's own making
    ],
)
def test_the_configuration_decides(code: int, config: dict[str, str], deed: ShutdownAction) -> None:
    assert decide(json.dumps(config), code).deed is deed


# -------------------------------------------------------------------- when it is done


@dataclass
class FakeToolstack:
    """A domain that stays shut down for `looks` looks; None: for ever."""

    code: int
    looks: int | None = None
    config: str | None = ATTACHED  # None: xl does not answer
    paused: bool = False
    now: float = 0.0
    done: list[tuple[object, ...]] = field(default_factory=list)

    def left(self, domid: int, uuid: str) -> lifecycle.StoppedDomain | None:
        assert (domid, uuid) == (INFO.domid, INFO.uuid)
        if self.looks is not None:
            self.looks -= 1
        return None if self.looks is not None and self.looks < 0 else lifecycle.StoppedDomain(self.code, self.paused)

    def configuration(self, domid: int) -> str:
        if self.config is None:
            raise HypervisorError("xl says nothing")
        return self.config

    def destroy(self, domid: int) -> None:
        self.done.append(("destroy", domid))

    def restart(self, domid: int, uuid: str, config: str) -> int:
        self.done.append(("restart", domid, uuid, config))
        return domid + 1

    def handle_shutdown(self, reason: EndReason | None, info: DomainInfo = INFO) -> list[tuple[object, ...]]:
        handle_shutdown(info, reason, self, limit=3, clock=lambda: self.now, sleep=self.sleep)
        return self.done

    def sleep(self, seconds: float) -> None:
        self.now += seconds


def test_a_guest_that_powered_off_is_destroyed() -> None:
    toolstack = FakeToolstack(POWEROFF)
    assert toolstack.handle_shutdown(EndReason.POWEROFF) == [("destroy", 4)]
    assert toolstack.now >= 3, "xl had no time to do it"


def test_a_guest_that_reboots_is_created_anew_as_it_is_configured_now() -> None:
    changed = json.dumps({"on_reboot": "restart", "disks": [{}]})
    assert FakeToolstack(REBOOT, config=changed).handle_shutdown(EndReason.REBOOT) == [("restart", 4, UUID, changed)]


def test_or_as_it_was_configured_when_protection_began() -> None:
    assert FakeToolstack(REBOOT, config=None).handle_shutdown(EndReason.REBOOT) == [("restart", 4, UUID, ATTACHED)]


def test_without_any_configuration_nothing_is_done() -> None:
    bare = DomainInfo(UUID, 4, "shop", 1, 1, "xen", INFO.host)
    toolstack = FakeToolstack(REBOOT, config=None)
    with pytest.raises(HypervisorError, match="xl says nothing"):
        toolstack.handle_shutdown(EndReason.REBOOT, bare)
    assert toolstack.done == []


@pytest.mark.parametrize("looks", [0, 1, 29])
def test_what_xl_does_itself_is_left_to_it(looks: int) -> None:
    toolstack = FakeToolstack(REBOOT, looks)
    assert toolstack.handle_shutdown(EndReason.REBOOT) == []
    assert toolstack.now == pytest.approx(looks * lifecycle.LOOK)


def test_what_xl_does_while_its_configuration_is_asked_for_is_left_to_it_too() -> None:
    """Xl answers in its time, and may create the guest anew meanwhile."""
    toolstack = FakeToolstack(REBOOT)

    def late(domid: int) -> str:
        toolstack.looks = 0
        return ATTACHED

    toolstack.configuration = late  # type: ignore[method-assign]  # the tap
    assert toolstack.handle_shutdown(EndReason.REBOOT) == []


@pytest.mark.parametrize(("looks", "done"), [(600, []), (None, [("destroy", 4)])])
def test_who_destroys_a_domain_gets_the_time_for_it(looks: int | None, done: list[tuple[object, ...]]) -> None:
    """libxl pauses it first, and a large guest takes minutes. Or nobody does, and it was only paused."""
    toolstack = FakeToolstack(POWEROFF, looks, paused=True)
    assert toolstack.handle_shutdown(EndReason.POWEROFF) == done
    assert toolstack.now == pytest.approx(
        lifecycle.TOOLSTACK_TIMEOUT if looks is None else looks * lifecycle.LOOK, abs=2 * lifecycle.LOOK
    )


def test_a_domain_that_is_to_be_kept_is_left_and_that_is_said(caplog: pytest.LogCaptureFixture) -> None:
    toolstack = FakeToolstack(CRASH, config='{"on_crash": "preserve"}')
    assert toolstack.handle_shutdown(EndReason.CRASH) == []
    assert "on_crash=preserve" in caplog.text
    assert "`xl destroy 4`" in caplog.text


@pytest.mark.parametrize("reason", [EndReason.DESTROYED, EndReason.MOVED, EndReason.HOST_LOST])
def test_what_others_did_is_theirs(reason: EndReason, caplog: pytest.LogCaptureFixture) -> None:
    assert FakeToolstack(REBOOT).handle_shutdown(reason) == []
    assert caplog.text == ""


def test_of_a_guest_that_lives_on_a_person_has_to_know(caplog: pytest.LogCaptureFixture) -> None:
    assert FakeToolstack(REBOOT).handle_shutdown(None) == []
    (record,) = caplog.records
    assert record.levelno == logging.WARNING
    assert "nobody looks after its end" in record.message


# -------------------------------------------------------------------- how it is done


def test_a_restart_that_fails_keeps_the_configuration(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The log names the file that has the configuration, which xl has lost with the domain."""
    toolstack = lifecycle.XlToolstack(ffi.NULL, tmp_path)
    calls = []

    def refuse(command: tuple[str, ...], text: str) -> str:
        calls.append((command, text))
        raise HypervisorError("libxl does not create the domain (error -3)")

    monkeypatch.setattr(lifecycle, "run", refuse)
    with pytest.raises(HypervisorError, match=r"domain 4 .*error -3.*recreate < /.*\.json"):
        toolstack.restart(4, UUID, ATTACHED)
    (kept,) = (tmp_path / "xen").iterdir()
    assert kept.read_text() == ATTACHED
    assert kept.stat().st_mode & 0o777 == 0o600
    ((command, text),) = calls
    assert command[-2:] == ("--replace", "4")
    assert text == ATTACHED
    monkeypatch.setattr(lifecycle, "run", lambda command, text: "5\n")
    assert toolstack.restart(4, UUID, ATTACHED) == 5
    assert not kept.exists()


def test_a_command_gets_its_input_and_says_what_is_wrong() -> None:
    assert lifecycle.run(("cat",), "text", unit=False) == "text"
    assert lifecycle.run(("sh", "-c", "sleep 60 & echo done"), limit=30, unit=False) == "done\n", "others go on"
    with pytest.raises(HypervisorError, match=r"`sh -c .*` failed: no such domain"):
        lifecycle.run(("sh", "-c", "echo no such domain >&2; exit 1"), unit=False)
    with pytest.raises(HypervisorError, match="`nowhere/xl` cannot be run"):
        lifecycle.run(("nowhere/xl",), unit=False)
    with pytest.raises(HypervisorError, match=r"has not ended within 0\.05 s"):
        lifecycle.run(("sleep", "60"), limit=0.05, unit=False)


def test_under_systemd_it_is_a_unit_of_its_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The processes that libxl starts must not end with us, and may write where we may not."""
    script(tmp_path / "systemd-run", 'echo "$@"')
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("INVOCATION_ID", "1")
    words = "--quiet --pipe --wait --collect --property=KillMode=process"
    assert lifecycle.run(("xl", "destroy", "4")) == f"{words} xl destroy 4\n"
    monkeypatch.delenv("INVOCATION_ID")
    assert lifecycle.run(("echo", "plain")) == "plain\n"


# -------------------------------------------------------------------- libxl

LIBXL = r"""
#include <stdint.h>
#include <stdio.h>
#include <string.h>
struct config { char pad[1288]; };
int libxl_ctx_alloc(void **c, int version, unsigned flags, void *lg)
{ *c = c; fprintf(stderr, "alloc %d %u %d\n", version, flags, lg != 0); return 0; }
void libxl_domain_config_init(struct config *d) { memset(d, 1, sizeof *d); }
int libxl_domain_config_from_json(void *c, struct config *d, const char *s)
{ fprintf(stderr, "json %s\n", s); strncpy(d->pad, s, 1000); return strstr(s, "bad") ? -6 : 0; }
int libxl_domain_create_new(void *c, struct config *d, uint32_t *domid, void *how, void *console)
{ *domid = 7; fprintf(stderr, "create %d\n", !how && !console); return strstr(d->pad, "full") ? -3 : 0; }
int libxl_domain_unpause(void *c, uint32_t domid, void *how)
{ fprintf(stderr, "unpause %u %d\n", domid, !how); return 0; }
int libxl_domain_destroy(void *c, uint32_t domid, void *how)
{ fprintf(stderr, "destroy %u %d\n", domid, !how); return 0; }
"""
LOGS = """
void *xtl_createlogger_stdiostream(void *file, int level, unsigned flags)
{ return level == 7 && !flags ? file : 0; }
"""


@pytest.fixture(scope="module")
def libraries(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("libxl")
    for name, text in {"libxenlight.so.4.17": LIBXL, "libxentoollog.so.1": LOGS}.items():
        command = ["gcc", "-shared", "-fPIC", "-w", "-x", "c", "-o", str(directory / name), "-"]
        subprocess.run(command, input=text.encode(), check=True)
    return directory


def recreated(libraries: Path, config: str, *words: str) -> subprocess.CompletedProcess[str]:
    """The program with libraries that say what they are called with."""
    script = (
        "import sys; from checkpointd.hypervisor.xen import versions;"
        "from checkpointd.hypervisor.xen.toolstack import recreate;"
        "versions.running = lambda: versions.XenVersion(4, 17); sys.exit(recreate.main())"
    )
    return subprocess.run(
        (sys.executable, "-c", script, *words),
        input=config,
        env={"LD_LIBRARY_PATH": str(libraries)},
        capture_output=True,
        text=True,
        timeout=60,
    )


def test_a_guest_that_was_made_smaller_is_not_populated_on_demand() -> None:
    """No engine could read the memory of a guest that is populated on demand before the guest has touched all of it."""

    def of(most: int, last: int) -> str:
        return json.dumps({"c_info": {"domid": 4}, "b_info": {"max_memkb": most, "target_memkb": last}})

    assert recreate.given_up(of(160 << 10, 130 << 10)) == 30 << 10
    for last in (130 << 10, (130 << 10) + 88):
        fields = json.loads(recreate.for_a_new_domain(of(160 << 10, last)))
        assert fields == {"c_info": {}, "b_info": {"max_memkb": 130 << 10, "target_memkb": 130 << 10}}
    assert json.loads(recreate.for_a_new_domain(of(160 << 10, 160 << 10)))["b_info"]["max_memkb"] == 160 << 10
    assert recreate.given_up(ATTACHED) == 0


def test_a_domain_is_destroyed_and_created_by_libxl(libraries: Path) -> None:
    config = {"c_info": {"name": "shop", "domid": 4}, "on_reboot": "restart"}
    done = recreated(libraries, json.dumps(config), "--replace", "4")
    assert (done.returncode, done.stdout) == (0, "7\n")
    assert done.stderr.splitlines() == [
        "alloc 0 0 1",
        "destroy 4 1",
        'json {"c_info": {"name": "shop"}, "on_reboot": "restart"}',
        "create 1",
        "unpause 7 1",
    ]


@pytest.mark.parametrize(
    ("name", "said"), [("bad", "understand the configuration (error -6)"), ("full", "create the domain (error -3)")]
)
def test_what_libxl_refuses_is_said(libraries: Path, name: str, said: str) -> None:
    done = recreated(libraries, json.dumps({"c_info": {"name": name}}))
    assert (done.returncode, done.stdout) == (3, "")
    assert done.stderr.endswith(f"libxl does not {said}\n")
    assert "unpause" not in done.stderr


def test_what_is_no_configuration_destroys_nothing(libraries: Path) -> None:
    for text in ("", "[]", "{}"):
        done = recreated(libraries, text, "--replace", "4")
        assert done.returncode == 3
        assert "destroy" not in done.stderr


def test_a_missing_libxl_is_said() -> None:
    with pytest.raises(HypervisorError, match=r"libxl cannot be used.*libxenlight\.so\.9\.99"):
        recreate.Libxl(XenVersion(9, 99))
