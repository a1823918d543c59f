"""checkpointd applies a guest's configured shutdown action unless another toolstack does."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from checkpointd.hypervisor.base import DomainInfo, EndReason
from checkpointd.hypervisor.xen.core.lib import ffi, lib
from checkpointd.hypervisor.xen.core.versions import XenVersion
from checkpointd.hypervisor.xen.toolstack import lifecycle, recreate
from checkpointd.hypervisor.xen.toolstack.lifecycle import ShutdownAction, decide, handle_shutdown
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import HostIdentity
from tests.support.fakes.scripts import script

UUID = "2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11"
ATTACHED = json.dumps({"c_info": {"name": "shop"}, "on_reboot": "restart"})  # from the start of protection
INFO = DomainInfo(UUID, 4, "shop", 1 << 20, 40960, "xen", HostIdentity("b", 0, 0), {"xl": ATTACHED})

POWEROFF, REBOOT, CRASH = (lib.XEN_SHUTDOWN_POWEROFF, lib.XEN_SHUTDOWN_REBOOT, lib.XEN_SHUTDOWN_CRASH)


@pytest.mark.parametrize(
    ("code", "config", "action"),
    [
        (POWEROFF, {}, ShutdownAction.DESTROY),  # libxl leaves its default out
        (POWEROFF, {"on_poweroff": "preserve"}, ShutdownAction.LEAVE),
        (POWEROFF, {"on_reboot": "restart"}, ShutdownAction.DESTROY),
        (REBOOT, {"on_reboot": "restart"}, ShutdownAction.RESTART),
        (REBOOT, {}, ShutdownAction.DESTROY),
        (REBOOT, {"on_reboot": "restart_rename"}, ShutdownAction.LEAVE),
        (CRASH, {"on_crash": "restart", "on_watchdog": "destroy"}, ShutdownAction.RESTART),
        (CRASH, {"on_crash": "coredump_restart"}, ShutdownAction.RESTART),
        (lib.XEN_SHUTDOWN_WATCHDOG, {"on_crash": "preserve", "on_watchdog": "restart"}, ShutdownAction.RESTART),
        (lib.XEN_SHUTDOWN_SOFT_RESET, {"on_soft_reset": "soft_reset"}, ShutdownAction.RESTART),
        (CRASH, {"on_crash": "of a later libxl"}, ShutdownAction.LEAVE),
        (200, {"on_crash": "restart"}, ShutdownAction.DESTROY),  # an unknown code, chosen by the guest
    ],
)
def test_action_follows_configuration(code: int, config: dict[str, str], action: ShutdownAction) -> None:
    assert decide(json.dumps(config), code).action is action


# -------------------------------------------------------------------- when to act


@dataclass
class FakeToolstack:
    """A domain that stays shut down for `polls` polls; None: indefinitely."""

    code: int
    polls: int | None = None
    config: str | None = ATTACHED  # None: xl does not answer
    paused: bool = False
    now: float = 0.0
    done: list[tuple[object, ...]] = field(default_factory=list)

    def stopped(self, domid: int, uuid: str) -> lifecycle.StoppedDomain | None:
        assert (domid, uuid) == (INFO.domid, INFO.uuid)
        if self.polls is not None:
            self.polls -= 1
        return None if self.polls is not None and self.polls < 0 else lifecycle.StoppedDomain(self.code, self.paused)

    def configuration(self, domid: int) -> str:
        if self.config is None:
            raise HypervisorError("xl timed out")
        return self.config

    def dump_core(self, domid: int, uuid: str) -> None:
        self.done.append(("dump", domid))

    def destroy(self, domid: int) -> None:
        self.done.append(("destroy", domid))

    def restart(self, domid: int, uuid: str, config: str) -> int:
        self.done.append(("restart", domid, uuid, config))
        return domid + 1

    def handle_shutdown(self, reason: EndReason, info: DomainInfo = INFO) -> list[tuple[object, ...]]:
        handle_shutdown(info, reason, self, limit=3, clock=lambda: self.now, sleep=self.sleep)
        return self.done

    def sleep(self, seconds: float) -> None:
        self.now += seconds


def test_core_is_dumped_before_the_domain_is_destroyed() -> None:
    toolstack = FakeToolstack(CRASH, config='{"on_crash": "coredump_destroy"}')
    assert toolstack.handle_shutdown(EndReason.CRASH) == [("dump", 4), ("destroy", 4)]


def test_poweroff_destroys_domain() -> None:
    toolstack = FakeToolstack(POWEROFF)
    assert toolstack.handle_shutdown(EndReason.POWEROFF) == [("destroy", 4)]
    assert toolstack.now >= 3, "xl had no time to do it"


def test_reboot_restarts_with_current_configuration() -> None:
    changed = json.dumps({"on_reboot": "restart", "disks": [{}]})
    assert FakeToolstack(REBOOT, config=changed).handle_shutdown(EndReason.REBOOT) == [("restart", 4, UUID, changed)]


def test_reboot_without_current_configuration_uses_initial_one() -> None:
    assert FakeToolstack(REBOOT, config=None).handle_shutdown(EndReason.REBOOT) == [("restart", 4, UUID, ATTACHED)]


def test_reboot_without_any_configuration_raises() -> None:
    bare = DomainInfo(UUID, 4, "shop", 1, 1, "xen", INFO.host)
    toolstack = FakeToolstack(REBOOT, config=None)
    with pytest.raises(HypervisorError, match="xl timed out"):
        toolstack.handle_shutdown(EndReason.REBOOT, bare)
    assert toolstack.done == []


@pytest.mark.parametrize("polls", [0, 1, 29])
def test_shutdown_handled_by_xl_is_left_alone(polls: int) -> None:
    toolstack = FakeToolstack(REBOOT, polls)
    assert toolstack.handle_shutdown(EndReason.REBOOT) == []
    assert toolstack.now == pytest.approx(polls * lifecycle.POLL)


def test_shutdown_handled_by_xl_during_configuration_query_is_left_alone() -> None:
    """xl may recreate the guest while the query is pending."""
    toolstack = FakeToolstack(REBOOT)

    def late(domid: int) -> str:
        toolstack.polls = 0
        return ATTACHED

    toolstack.configuration = late  # type: ignore[method-assign]  # the tap
    assert toolstack.handle_shutdown(EndReason.REBOOT) == []


@pytest.mark.parametrize(("polls", "done"), [(600, []), (None, [("destroy", 4)])])
def test_paused_domain_gets_toolstack_timeout(polls: int | None, done: list[tuple[object, ...]]) -> None:
    """libxl pauses a domain before destroying it, which can take minutes. The domain may also be merely paused."""
    toolstack = FakeToolstack(POWEROFF, polls, paused=True)
    assert toolstack.handle_shutdown(EndReason.POWEROFF) == done
    assert toolstack.now == pytest.approx(
        lifecycle.TOOLSTACK_TIMEOUT if polls is None else polls * lifecycle.POLL, abs=2 * lifecycle.POLL
    )


def test_preserve_action_keeps_domain_and_logs(caplog: pytest.LogCaptureFixture) -> None:
    toolstack = FakeToolstack(CRASH, config='{"on_crash": "preserve"}')
    assert toolstack.handle_shutdown(EndReason.CRASH) == []
    assert "on_crash=preserve" in caplog.text
    assert "`xl destroy 4`" in caplog.text


@pytest.mark.parametrize("reason", [EndReason.DESTROYED, EndReason.MOVED, EndReason.HOST_LOST])
def test_destroyed_or_moved_domain_needs_no_action(reason: EndReason, caplog: pytest.LogCaptureFixture) -> None:
    assert FakeToolstack(REBOOT).handle_shutdown(reason) == []
    assert caplog.text == ""


# -------------------------------------------------------------------- how to act


def test_failed_restart_keeps_configuration_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error names the file, because xl has deleted the configuration with the domain."""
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


def test_run_passes_input_and_reports_errors() -> None:
    assert lifecycle.run(("cat",), "text", unit=False) == "text"
    assert lifecycle.run(("sh", "-c", "sleep 60 & echo done"), limit=30, unit=False) == "done\n", (
        "does not wait for children"
    )
    with pytest.raises(HypervisorError, match=r"`sh -c .*` failed: no such domain"):
        lifecycle.run(("sh", "-c", "echo no such domain >&2; exit 1"), unit=False)
    with pytest.raises(HypervisorError, match="Cannot run `nowhere/xl`"):
        lifecycle.run(("nowhere/xl",), unit=False)
    with pytest.raises(HypervisorError, match=r"timed out after 0\.05 s"):
        lifecycle.run(("sleep", "60"), limit=0.05, unit=False)


def test_run_under_systemd_uses_separate_unit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The processes that libxl starts must outlive this unit, and may write to paths that are read-only for it."""
    script(tmp_path / "systemd-run", 'echo "$@"')
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("INVOCATION_ID", "1")
    words = " ".join(lifecycle.AS_UNIT[1:])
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
    """Run the program with fake libraries that log their calls."""
    script = (
        "import sys; from checkpointd.hypervisor.xen.core import versions;"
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


def test_ballooned_down_guest_is_recreated_without_populate_on_demand() -> None:
    """A guest with populate-on-demand memory cannot be protected."""

    def of(most: int, last: int) -> str:
        return json.dumps({"c_info": {"domid": 4}, "b_info": {"max_memkb": most, "target_memkb": last}})

    assert recreate.lost_kib(of(160 << 10, 130 << 10)) == 30 << 10
    for last in (130 << 10, (130 << 10) + 88):
        fields = json.loads(recreate.new_domain_config(of(160 << 10, last)))
        assert fields == {"c_info": {}, "b_info": {"max_memkb": 130 << 10, "target_memkb": 130 << 10}}
    assert json.loads(recreate.new_domain_config(of(160 << 10, 160 << 10)))["b_info"]["max_memkb"] == 160 << 10
    assert recreate.lost_kib(ATTACHED) == 0


def test_recreate_destroys_and_creates_through_libxl(libraries: Path) -> None:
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
    ("name", "step"), [("bad", "parse the configuration (error -6)"), ("full", "create the domain (error -3)")]
)
def test_recreate_reports_libxl_error(libraries: Path, name: str, step: str) -> None:
    done = recreated(libraries, json.dumps({"c_info": {"name": name}}))
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr.endswith(f"libxl failed to {step}. See the logs in /var/log/xen.\n")
    assert "unpause" not in done.stderr


def test_recreate_with_malformed_configuration_destroys_nothing(libraries: Path) -> None:
    for text in ("", "[]", "{}"):
        done = recreated(libraries, text, "--replace", "4")
        assert (done.returncode, "Traceback" in done.stderr) == (1, False)
        assert "destroy" not in done.stderr


def test_recreate_without_libxl_names_library() -> None:
    with pytest.raises(HypervisorError, match=r"Cannot load libxl.*libxenlight\.so\.9\.99"):
        recreate.Libxl(XenVersion(9, 99))
