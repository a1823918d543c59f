"""xl and libxl, for guests with at most the disk xvda and one vif. There is no monitor process.

As a program, this is xl. Sources: tools/xl and tools/libs/light of Xen 4.17.
"""

# ruff: noqa: T201 (the output of xl)

from __future__ import annotations

import ctypes
import json
import os
import re
import shutil
import signal
import socket
import struct
import subprocess
import sys
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

from checkpointd.util.proc import is_exiting
from checkpointd.util.spawn import module_command
from tests.support import ROOT
from tests.support.fakes.xen_host import ROOT_VARIABLE, cpus
from tests.support.fakes.xl_configs import virtio_config, xl_config

_POSITIONAL = re.compile(r"(?:phy|file):([^,]+),(\w+)(:cdrom)?,([wr])")  # the syntax of a disk that xen-tools writes


class Toolstack:
    """Also replaces Libxl of toolstack/recreate.py. A failure exits the process."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.xen = ctypes.CDLL(str(root / "libs/fake_xen_host.so"))
        self.xen.host_open(bytes(root))

    def read(self, node: str) -> str:
        with suppress(FileNotFoundError):
            return (self.root / f"nodes{node}").read_text()
        return ""

    def write(self, directory: str, nodes: dict[str, object]) -> None:
        for name, value in nodes.items():
            self.xen.host_put(f"{directory}/{name}".encode(), str(value).encode())

    def domains(self) -> dict[str, int]:
        """Return the domid of each domain except dom0, by name."""
        domids = map(int, os.listdir(self.root / "nodes/local/domain"))
        return {name: domid for domid in domids if (name := self.read(f"/local/domain/{domid}/name"))}

    def domid(self, word: str) -> int:
        found = [domid for name, domid in self.domains().items() if word in (name, str(domid))]
        return found[0] if found else sys.exit(f"{word} is an invalid domain identifier (rc=-6)")

    def file(self, domid: int, kind: str) -> Path:
        return self.root / f"var/lib/xen/{domid}.{kind}"

    def store_config(self, domid: int, config: str) -> None:
        self.file(domid, "json").write_text(config)

    def listing(self, domid: int) -> list[dict[str, Any]]:
        """Return the output of `xl list -l`, which omits a domain under construction, or whose QEMU has exited."""
        if (pid := self.read(f"/local/domain/{domid}/image/device-model-pid")) and is_exiting(int(pid)):
            print(f"libxl: error: Domain {domid}:Failed to connect to QMP socket: Connection refused", file=sys.stderr)
            return []
        with suppress(FileNotFoundError, ValueError):
            config = json.loads(self.file(domid, "json").read_text())
            config["c_info"]["name"] = self.read(f"/local/domain/{domid}/name")
            return [{"domid": domid, "config": config}]
        return []

    def create(self, config: str) -> int:
        fields = json.loads(config)
        domid = self._build(fields, fields["c_info"]["name"], fields["b_info"]["target_memkb"] // 4)
        self._connect(domid, fields, b"QEVM booted as domain %d" % domid)
        return domid

    def receive(self) -> None:
        """`xl migrate-receive -p`."""
        from tests.support.fakes import xl  # imported late, because it loads compiled code

        config = xl.read_config()
        domid = self._build(config, config["c_info"]["name"] + "--incoming", 0)
        try:
            xl.read_static_records()
            list(xl.read_records(xl.END))
            record = dict(xl.read_records(xl.END)).get(xl.EMULATOR_CONTEXT, bytes(8))
            self._connect(domid, config, record[16 : 8 + struct.unpack_from("<II", record)[1]])
            xl.read_permission()
        except xl.EndedError as error:
            self.destroy(domid)
            sys.exit(f"xc: error: {error}\nmigration target: Domain creation failed (code -3).")
        self.write(f"/local/domain/{domid}", {"name": config["c_info"]["name"]})

    def unpause(self, domid: int) -> None:
        self.write(f"/local/domain/{domid}", {"control/feature-suspend": 1})
        self.xen.xc_domain_unpause(None, domid)
        with suppress(FileNotFoundError):  # a domain without a configuration has no vif
            kind = json.loads(self.file(domid, "json").read_text())["c_info"]["type"]
            if (self.root / f"{kind}-crashes").exists():
                self.xen.xc_domain_shutdown(None, domid, 3)  # SHUTDOWN_crash
            elif not (self.root / f"{kind}-hangs").exists():
                self.send_packet(domid, "-emu" * (kind == "hvm"))

    def send_packet(self, domid: int, suffix: str = "") -> None:
        (statistics := self.root / f"interfaces/vif{domid}.0{suffix}/statistics").mkdir(parents=True, exist_ok=True)
        (statistics / "rx_packets").write_text("1\n")

    def destroy(self, domid: int) -> None:
        self.xen.xc_domain_pause(None, domid)
        if pid := self.read(f"/local/domain/{domid}/image/device-model-pid"):
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        if self.read(f"/backend/vbd/{domid}/51712/script").endswith("checkpointd"):
            self._block_script("remove", f"backend/vbd/{domid}/51712")
        self.erase(domid)

    def erase(self, domid: int) -> None:
        """Remove a domain without its hotplug scripts, as a power failure does."""
        for interface in self.root.glob(f"sys/class/net/vif{domid}.*"):
            interface.unlink(missing_ok=True)
        for directory in ("libxl", "backend/vbd", "backend/vif", "local/domain"):
            shutil.rmtree(self.root / f"nodes/{directory}/{domid}", ignore_errors=True)
        self.file(domid, "json").unlink(missing_ok=True)
        self.xen.host_destroy(domid)

    def _build(self, config: dict[str, Any], name: str, pages: int) -> int:
        if name in self.domains():
            sys.exit(f'Domain with name "{name}" already exists.')
        uuid, build = config["c_info"]["uuid"], config["b_info"]
        kind = ("pvh", "hvm", "pv").index(config["c_info"]["type"])  # enum kind in domains.c
        first = int((self.root / "first-domid").read_text())
        cpu = cpus.masked(cpus.unpack((self.root / "cpu").read_bytes()), build.get("cpuid", {}).get("cpuid", ()))
        domid: int = self.xen.host_create(first, UUID(uuid).bytes, kind, build["max_vcpus"], pages)
        self.file(domid, "cpu").write_bytes(cpus.pack(cpu))
        memory = {"memory/target": build["target_memkb"], "memory/static-max": build["max_memkb"]}
        self.write(f"/local/domain/{domid}", {"name": name, "vm": f"/vm/{uuid}", "control/shutdown": "", **memory})
        return domid

    def _connect(self, domid: int, config: dict[str, Any], device_state: bytes) -> None:
        is_hvm, arguments = config["c_info"]["type"] == "hvm", []
        for disk in config.get("disks", ()):
            script = f"/etc/xen/scripts/{disk.get('script', 'block')}"
            nodes = {"params": disk["pdev_path"], "script": script, "dev": disk["vdev"]}
            backend = self._add_device(domid, "vbd", 51712, {"type": "phy", "mode": "w", **nodes})
            if "script" not in disk:  # Linux's defaults
                self.write(f"/local/domain/0/{backend}", {"physical-device": "7:0", "feature-persistent": 1})
                self.write(f"/local/domain/{domid}/device/vbd/51712", {"feature-persistent": 1})
            elif self._block_script("add", backend):
                self.destroy(domid)
                sys.exit("unable to add disk devices")
            arguments += ["-drive", f"file={self.read(f'/{backend}/physical-device-path')},if=none,id=disk0,format=raw"]
        for nic in config.get("nics", ()):
            self._add_device(domid, "vif", 0, {"mac": nic["mac"], "bridge": nic["bridge"]})
            for suffix in ("", "-emu")[: 1 + is_hvm]:
                (self.root / f"sys/class/net/vif{domid}.0{suffix}").touch()
            arguments += ["-device", "virtio-net,id=nic0,netdev=net0"]
        if is_hvm and arguments:  # a scratch domain's device model is never used
            self.file(domid, "qemu").write_bytes(device_state.partition(b"cached-disks=")[0])  # QEMU ignores that
            paths = (f"{self.root}/qmp-{user}-{domid}" for user in ("libxl", "libxenstat"))
            fds = [socket.create_server(path, family=socket.AF_UNIX).detach() for path in paths]
            words = (Path(__file__).with_name("qemu.py"), *fds, self.file(domid, "qemu"), *arguments)
            with (self.root / "logs/qemu.log").open("a") as log:
                command = [sys.executable, "-IS", *map(str, words)]
                qemu = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, pass_fds=fds)
            self.write(f"/local/domain/{domid}", {"image/device-model-pid": qemu.pid})
        self.store_config(domid, json.dumps(config))

    def _add_device(self, domid: int, kind: str, ident: int, nodes: dict[str, object]) -> str:
        backend, frontend = f"backend/{kind}/{domid}/{ident}", f"/local/domain/{domid}/device/{kind}/{ident}"
        self.write(f"/local/domain/0/{backend}", {**nodes, "state": 2})
        self.write(frontend, {"state": 1})
        self.write(
            f"/libxl/{domid}/device/{kind}/{ident}", {"backend": f"/local/domain/0/{backend}", "frontend": frontend}
        )
        return backend

    def _block_script(self, action: str, backend: str) -> int:
        """Run the real script, and return its exit code. Its last step, `checkpointd`, only reports its arguments. The
        command runs here instead, where the fork server saves the start of an interpreter.
        """
        command = ("sh", "-c", 'checkpointd() { echo "$@" >&3; }; . "$0" 3>&1', ROOT / "deploy/xen/block-checkpointd")
        words = subprocess.check_output(
            (*command, action), env=os.environ | {"XENBUS_PATH": backend}, text=True
        ).split()
        return subprocess.call(module_command("checkpointd.cli.main", *words)) if words else 0


def _parse_disk(text: str) -> dict[str, object]:
    if found := _POSITIONAL.fullmatch(text):
        text = f"format=raw,vdev={found[2]},access={found[4]},{'devtype=cdrom,' * bool(found[3])}target={found[1]}"
    given = dict(item.split("=") for item in text.split(","))
    access, is_cd = given.pop("access", "w"), given.pop("devtype", "") == "cdrom"
    flags = {"removable": 1, "is_cdrom": 1} if is_cd else {"readwrite": 1} if "w" in access else {}
    return {"pdev_path": given.pop("target"), **given, **flags}


def parse(text: str) -> str:
    """Return libxl's JSON for an xl configuration that is also valid TOML. An HVM guest is always a virtio guest."""
    given = {"type": "pv", "uuid": str(uuid4()), **tomllib.loads(text)}
    vifs = [dict(item.split("=") for item in line.split(",")) for line in given.get("vif", ())]
    changes = {
        **{f"c_info/{key}": given[key] for key in ("name", "uuid", "type")},
        "b_info/target_memkb": int(given["memory"]) << 10,
        "b_info/max_memkb": int(given.get("maxmem", given["memory"])) << 10,
        **({"b_info/cmdline": given["extra"]} if "extra" in given else {}),
        **({"b_info/type.hvm/boot": given["boot"]} if "boot" in given and given["type"] == "hvm" else {}),
        **({"b_info/kernel": given["kernel"], "b_info/bootloader": None} if "kernel" in given else {}),
        **({"b_info/ramdisk": given["ramdisk"]} if "ramdisk" in given else {}),
        "b_info/max_vcpus": int(given["vcpus"]),
        "b_info/cpuid": {"cpuid": [*map(cpus.parse_mask, given["cpuid"])], "msr": []} if "cpuid" in given else {},
        "b_info/avail_vcpus": [*range(int(given["vcpus"]))],
        "disks": [*map(_parse_disk, given.get("disk", ()))],
        "nics": [{"devid": number, **vif} for number, vif in enumerate(vifs)],
    }
    return virtio_config(changes) if given["type"] == "hvm" else xl_config("pvh", changes)


def main() -> None:
    host = Toolstack(Path(os.environ[ROOT_VARIABLE]))
    match sys.argv[1:]:
        case ["list", "0"]:
            print("Name                                        ID   Mem VCPUs\tState\tTime(s)")
            print("Domain-0                                     0  1024     1     r-----       1.0")
        case ["list", "-l", domain]:
            print(json.dumps(host.listing(host.domid(domain)), indent=4))
        case ["info", "xen_commandline"]:
            print("placeholder dom0_mem=1024M,max:1024M")
        case ["-N", "create", "-q", file]:
            print(parse(Path(file).read_text()))
        case ["create", "-q", "-p", "-e", "/dev/null", *lines]:
            host.create(parse("\n".join(lines)))
        case ["create", "-q", file, *lines] | ["create", file, *lines]:
            host.unpause(host.create(parse("\n".join([Path(file).read_text(), *lines]))))
        case ["migrate-receive", "-p"]:
            host.receive()
        case ["shutdown", "-F", domain]:
            print(f"Shutting down domain {host.domid(domain)}", file=sys.stderr)
            host.xen.host_power_off(host.domid(domain))
        case ["destroy", domain] | ["shutdown", "-F", "-ww", domain]:
            host.destroy(host.domid(domain))
        case _:
            sys.exit("command not implemented")


if __name__ == "__main__":
    main()
