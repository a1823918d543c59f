"""The Debian package on minimal Debian systems: installation, basic function, and an upgrade under protection.

`deploy/test --package` runs these tests as root. They build the package and bootstrap Debian into directories, which
requires mmdebstrap and lintian.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from checkpointd import __version__
from tests.support import ROOT

pytestmark = pytest.mark.package

UPGRADE = Path(__file__).with_name("upgrade.sh")
LIMIT = 600  # s per command; installation takes a minute on a slow network
SUITES = ("bookworm", "trixie")  # Debian 12 and 13
LATER = f"{__version__.rpartition('.')[0]}.999"  # a later patch release

# Appended to each module of the newer package. A process that was started before the upgrade has the old `checkpointd`
# in memory, so it fails as soon as it imports a module of the newer package.
MARK = "\n\nimport checkpointd as _package  # noqa\n\n_package.LATER  # noqa: B018\n"

# Invokes bash completion as the Tab key would.
COMPLETE = """
. /usr/share/bash-completion/completions/checkpointd
ask() { COMP_WORDS=("$@") COMP_CWORD=$(($# - 1)); _shtab_checkpointd; echo "${COMPREPLY[@]}"; }
ask checkpointd primary --on-peer
ask checkpointd sta
ask checkpointd keys tr
ask checkpointd protect web --mode c
timeout() { echo '{"guests": [{"name": "web"}, {"name": "w;id"}], "hosts": []}'; }
ask checkpointd switchover w
"""


def run(*command: object, **options: object) -> str:
    """Run a command that must succeed, and return its output."""
    done = subprocess.run(
        [str(word) for word in command],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=LIMIT,
        check=False,
        **options,  # type: ignore[call-overload]
    )
    assert done.returncode == 0, f"{command[0]}: exit code {done.returncode}\n{done.stdout}"
    return str(done.stdout)


@pytest.fixture(scope="session")
def package() -> Path:
    if os.geteuid():
        pytest.skip("bootstrapping Debian requires root")
    return ROOT / run(ROOT / "deploy/package").splitlines()[-1]


@pytest.fixture(scope="session")
def later(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build a newer version of the package, whose modules cannot be imported by a process of the old one."""
    tree = tmp_path_factory.mktemp("later") / "tree"
    run("dpkg-deb", "--raw-extract", package, tree)
    control = tree / "DEBIAN/control"
    control.write_text(re.sub(r"^Version: .*$", f"Version: {LATER}", control.read_text(), flags=re.MULTILINE))
    modules = tree / "usr/lib/python3/dist-packages/checkpointd"
    for module in modules.rglob("*.py"):
        with module.open("a") as file:
            file.write("\nLATER = True\n" if module == modules / "__init__.py" else MARK)
    built = tree.with_name("checkpointd_later.deb")
    run("dpkg-deb", "--build", tree, built)
    return built


@pytest.fixture(params=SUITES)
def debian(request: pytest.FixtureRequest, package: Path, tmp_path: Path) -> Path:
    """A minimal Debian system with the package installed."""
    kept = ROOT / ".state" / "debian" / f"{request.param}.tar"
    if not kept.exists():
        kept.parent.mkdir(exist_ok=True)
        made = kept.with_suffix(f".{os.getpid()}.tar")
        run("mmdebstrap", "--mode=root", "--variant=minbase", request.param, made, "http://deb.debian.org/debian")
        made.rename(kept)
    root = tmp_path / "root"
    root.mkdir()
    run("tar", "--extract", "--file", kept, "--directory", root)
    shutil.copy("/etc/resolv.conf", root / "etc/resolv.conf")
    shutil.copy(package, root / "root/checkpointd.deb")
    inside(root, "apt-get -q update && apt-get -q install -y --no-install-recommends /root/checkpointd.deb")
    return root


def inside(root: Path, script: str, *, isolated: bool = False) -> str:
    """Run a shell script as root in that system, and kill whatever it starts. `isolated`: in a new network
    namespace.
    """
    enter = f"mount -t proc proc {root}/proc && mount --rbind /dev {root}/dev && exec chroot {root} /bin/sh -euc {{}}"
    if isolated:
        enter = f"ip link set lo up && {enter}"
    command = ["unshare", "--mount", "--pid", "--fork", "--kill-child", *(["--net"] if isolated else [])]
    environment = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root"}
    environment["DEBIAN_FRONTEND"] = "noninteractive"
    return run(*command, "sh", "-c", enter.format(shlex.quote(script)), env=environment)


def test_package_passes_lintian(package: Path) -> None:
    run("lintian", "--fail-on=error,warning", package)


def test_installed_package_provides_extensions_cli_completion_and_needrestart_rules(debian: Path) -> None:
    inside(debian, "python3 -c 'from checkpointd import _embedded, _xen, native; native.self_test()'", isolated=True)
    assert "checkpointd" in inside(debian, "checkpointd --version && checkpointd status --help", isolated=True)
    assert sorted(inside(debian, f"bash -c {shlex.quote(COMPLETE)}").split()) == [
        "--on-peer-loss",
        "colo",
        "standalone",
        "start",
        "status",
        "trust",
        "web",
    ]
    # Load the configuration as needrestart does, and print whether each service may be restarted.
    ask = (
        'my %nrconf; eval do { local (@ARGV, $/) = "/etc/needrestart/conf.d/checkpointd.conf"; <> }; die $@ if $@;'
        "for my $unit (@ARGV) { for my $known (keys %{$nrconf{override_rc}}) {"
        ' print "$unit $nrconf{override_rc}{$known}\n" if $unit =~ /$known/ } }'
    )
    units = "checkpointd-secondary.service checkpointd-primary@2f1e8a34.service"
    rules = inside(debian, f"perl -e {shlex.quote(ask)} {units}")
    assert rules.splitlines() == [f"{unit} 0" for unit in units.split()]


def test_cluster_commands_name_missing_packages_and_work_with_debians(debian: Path) -> None:
    certificates = "checkpointd cluster certificates alpha=127.0.0.1 --out /root/bundles"
    join = "checkpointd cluster join /root/bundles/alpha"
    assert "python3-cryptography" in inside(debian, f"! {certificates}", isolated=True)
    assert "python3-etcd3gw" in inside(debian, "! checkpointd cluster join --etcd http://localhost", isolated=True)
    inside(
        debian,
        "apt-get -q install -y --no-install-recommends python3-cryptography python3-etcd3gw etcd-server etcd-client",
    )
    systemctl = debian / "usr/local/bin/systemctl"
    systemctl.write_text(
        '#!/bin/sh\n[ "$1" = start ] || exit 0\nset -a\n. /etc/etcd/checkpointd/etcd.env\n'
        "setpriv --reuid=etcd --regid=etcd --clear-groups etcd >/root/etcd.log 2>&1 &\n"
    )
    systemctl.chmod(0o755)
    script = f"""
        {certificates}
        sh /root/bundles/alpha/setup-etcd --replace
        {join}"""
    assert "alpha joined (1 host)" in inside(debian, script, isolated=True)


def test_package_has_units_runbook_and_manual_pages(package: Path) -> None:
    files = run("dpkg-deb", "--contents", package)
    pages = (f"man8/checkpointd-{command}.8.gz" for command in ("agent", "cluster", "protect", "switchover", "drain"))
    units = (f"system/{path.name}" for path in (ROOT / "deploy/systemd").iterdir())
    assert [name for name in (*units, "consoles/checkpointd-runbook.html", *pages) if name not in files] == []


def test_package_has_the_interposer_only_where_its_script_finds_it(package: Path) -> None:
    files = [line.split()[-1] for line in run("dpkg-deb", "--contents", package).splitlines()]
    assert [name for name in files if "qemu-interposer" in name] == ["./usr/lib/checkpointd/qemu-interposer.so"]


def test_package_has_the_files_of_the_hardware_test(package: Path) -> None:
    files = re.findall(r"(?m)hardware-test/(\S+)$", run("dpkg-deb", "--contents", package))
    assert sorted(files) == ["client.py", "create-guest", "init", "serve", "store", "work"]


def test_package_has_guest_settings_only_as_examples(package: Path) -> None:
    files = run("dpkg-deb", "--contents", package)
    for path in (ROOT / "deploy/guest").rglob("*checkpointd*"):
        name = path.relative_to(ROOT / "deploy/guest")
        assert f"/examples/guest/{name}\n" in files
        assert f" ./{name}\n" not in files


def test_upgrade_keeps_daemons_running_and_failover_works(debian: Path, later: Path) -> None:
    shutil.copy(later, debian / "root/later.deb")
    output = inside(debian, UPGRADE.read_text(), isolated=True)
    assert "me 2 2 ok 1 42" in output, output
    asked = (debian / "systemctl").read_text().splitlines()
    assert asked == [
        "--system daemon-reload",
        "--quiet is-active multi-user.target",
        "start --job-mode=ignore-dependencies before-checkpointd.target",
    ], "the package must not stop, start or restart a daemon"
