"""Hosts whose real processes use the Xen backend on a fake Xen (fakes/xen_host), with the guest `web`."""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from uuid import uuid4

from checkpointd.devices.block import dm
from checkpointd.devices.net import tc
from checkpointd.util.spawn import module_command
from deploy.demos.cluster_rig import ClusterHost
from tests.support import ROOT
from tests.support.fakes import xen_host
from tests.support.fakes.dom0 import NAMES, UUID, VERSION
from tests.support.fakes.library import compile_library
from tests.support.fakes.libxen import LIBRARIES
from tests.support.fakes.scripts import script
from tests.support.fakes.xen_host import LOCAL, ROOT_VARIABLE, cpus, toolstack
from tests.support.fakes.xen_host.kernel import HostKernel
from tests.support.fakes.xenstore import FakeXenstore
from tests.support.harness import clock
from tests.support.harness.processes import TIMEOUT, until

VOLUME = f"{LOCAL}/web.img"
DISK_BYTES = 2 << 20
DEVICE = dm.device_name(UUID, "xvda")
_COMMON = f"""\
name = "web"
uuid = "{UUID}"
memory = 4
vcpus = 2
disk = ["format=raw,vdev=xvda,script=block-checkpointd,target={VOLUME}"]
"""
CONFIGS = {
    "pvh": f"""{_COMMON}\
type = "pvh"
bootloader = "pygrub"
vif = ["mac=00:16:3e:00:00:01,bridge=xenbr0"]
""",
    "virtio": f"""{_COMMON}\
type = "hvm"
device_model_override = "/etc/xen/scripts/qemu-checkpointd"
xen_platform_pci = 0
vif = ["mac=00:16:3e:00:00:01,bridge=xenbr0,model=virtio-net"]
""",
}

_FAKE = Path(xen_host.__file__).parent
_PFN = 700  # that the guest writes to
_VALUES = itertools.count(0x5EED0001)
_DIRECTORIES = (
    *("libs", "dev", "nodes/local/domain/0/backend", "var/lib/xen", "var/log/xen", "proc/self/fd", "usr/libexec"),
    *("sys/class/net/eth0", "sys/class/net/xenbr0/bridge", "sys/module/dm_mirror", "sys/module/nbd", "etc/xen/scripts"),
    *("var/run/xen", "usr/lib/xen-4.17/bin"),
)
_FILES = {
    **dict.fromkeys(("domains", "events", "web.img", "usr/share/seabios/bios.bin"), ""),
    "sys/class/net/xenbr0/flags": "0x1003\n",
    "sys/hypervisor/type": "xen\n",
    "sys/hypervisor/guest_type": "PV\n",
    "sys/hypervisor/properties/features": "000028f0\n",
    "sys/hypervisor/version/major": f"{VERSION.major}\n",
    "sys/hypervisor/version/minor": f"{VERSION.minor}\n",
}
_QEMU = "echo 'QEMU emulator version 7.2.22 (Debian 1:7.2+dfsg-7+deb12u18)'"
_PROGRAMS = {
    "bin/xl": f'PYTHONPATH="{ROOT}" exec "{sys.executable}" -SP -m {toolstack.__name__} "$@"',  # for scratch domains
    "bin/losetup": 'for file; do :; done; [ "$1" = --detach ] || echo "$file"',  # a file is its own loop device
    **dict.fromkeys(("usr/libexec/xen-qemu-system-i386", "etc/xen/scripts/qemu-checkpointd"), _QEMU),
    **dict.fromkeys(("bin/checkpointd", "etc/xen/scripts/block-checkpointd", "etc/xen/scripts/vif-bridge"), "exit 1"),
    "usr/lib/xen-4.17/bin/pygrub": "exit 1",
}


class XenHost(ClusterHost):
    """A host of a pair or a cluster, with a blank volume. Its failure timeouts expire only on request."""

    def __init__(self, root: Path, kind: str, first_domid: int, cpu: cpus.Leaves = cpus.NEWER) -> None:
        """`kind`: a key of CONFIGS. `first_domid`: differs between hosts, so that a peer's domid names no domain."""
        super().__init__(root, root.name)
        self.kind, self.volume, self.config = kind, root / "web.img", root / "web.cfg"
        programs = FakeXenstore(root).programs
        for name in (*_DIRECTORIES, *map(os.path.dirname, _FILES)):
            (root / name).mkdir(parents=True, exist_ok=True)
        own = {"web.cfg": CONFIGS[kind], "first-domid": str(first_domid), "boot_id": f"{uuid4()}\n"}
        for name, text in (_FILES | own).items():
            (root / name).write_text(text)
        for name, body in _PROGRAMS.items():
            script(root / name, body)
        (root / "cpu").write_bytes(cpus.pack(cpu))
        os.truncate(self.volume, DISK_BYTES)
        os.mkfifo(root / "dev/control")
        (root / LOCAL.lstrip("/")).symlink_to(root)
        (root / "nodes/backend").symlink_to("local/domain/0/backend")  # relative paths start at dom0's directory
        sources = [_FAKE / "domains.c", *sorted(LIBRARIES.glob("*.c"))]
        library = compile_library(root / "libs/fake_xen_host.so", sources, LIBRARIES)
        for name in NAMES:
            library.with_name(name).symlink_to(library.name)
        self.toolstack, self.kernel = toolstack.Toolstack(root), HostKernel(root)
        self.xen = self.toolstack.xen
        self.xen.host_create(0, bytes(16), 0, 1, 1)  # dom0
        self.environment |= clock.environment(root / "logs") | {
            "CHECKPOINTD_OUTPUT_BUFFER": "1MiB",
            ROOT_VARIABLE: str(root),
            "PATH": f"{programs}:{os.environ['PATH']}",
            "PYTHONPATH": f"{_FAKE / 'site'}:{ROOT}",
            "CHECKPOINTD_ALLOW_GUEST_SETTINGS": f"disk={VOLUME}",
        }

    def _spawn(self, arguments: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
        """The command `xl` runs the fake xl."""
        if arguments[0] == "xl":
            return subprocess.Popen(module_command(toolstack.__name__, *arguments[1:]), **options)
        return super()._spawn(arguments, **options)

    def json(self, *arguments: str) -> Any:
        """Run a command that must succeed, and return its JSON output."""
        text = self.run(*arguments, "--json")
        return json.JSONDecoder().raw_decode(text, text.index("{"))[0]

    def power_off(self) -> None:
        super().power_off()
        for domid in self.toolstack.domains().values():
            self.toolstack.erase(domid)

    def close(self) -> None:
        super().close()
        self.kernel.close()
        self.xen.host_close()

    # ------------------------------------------------------------ the guest

    def boot(self) -> None:
        self.run("xl", "create", "-q", str(self.config))

    @property
    def domid(self) -> int:
        return self.toolstack.domains()["web"]

    @property
    def interface(self) -> str:
        """The interface of dom0 on which the guest sends."""
        return f"vif{self.domid}.0{'-emu' * (self.kind == 'virtio')}"

    @property
    def in_memory(self) -> int:
        return int(self.xen.host_read(self.domid, _PFN))

    @property
    def on_disk(self) -> int:
        return int.from_bytes(self.volume.read_bytes()[:4], "little")

    def write(self) -> int:
        """The guest writes a new value to its memory and its disk, and replies to a client. Returns the value when the
        reply has left the host. A protected guest must keep it from then on.
        """
        value = next(_VALUES)
        until(lambda: self.xen.host_write(self.domid, _PFN, value) == 1, "a running guest")
        self.kernel.write(DEVICE, value.to_bytes(dm.SECTOR, "little"))
        if tap := self.kernel.tap_of(self.interface):
            frame = bytes(tc.HEADER) + value.to_bytes(60, "big")
            tap.settimeout(TIMEOUT)
            tap.send(frame)
            assert tap.recv(len(frame)) == frame
        return value
