"""Redirects this process to its fake Xen host. Replaces paths, waits, and the calls of the kernel and of libxl."""

from __future__ import annotations

import errno
import json
import os
import socket
import subprocess
from array import array
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, NoReturn
from unittest.mock import patch

from checkpointd.admin.cluster import procedure
from checkpointd.devices.block import dm, geometry, loop
from checkpointd.devices.block.capture import dm_mirror_log, nbd_server
from checkpointd.devices.block.nbd_device import KernelNbd
from checkpointd.devices.block.tracking import era_map
from checkpointd.devices.net import buffer, isolated_network, packet_socket, tc, topology
from checkpointd.devices.net.rtnetlink import EGRESS, INGRESS, Netlink
from checkpointd.hypervisor.xen import domain, hypervisor, inspection, preflight, restart
from checkpointd.hypervisor.xen.colo import secondary_vm
from checkpointd.hypervisor.xen.core import lib, versions
from checkpointd.hypervisor.xen.devices import hotplug
from checkpointd.hypervisor.xen.drill import copy
from checkpointd.hypervisor.xen.recovery import supervisor
from checkpointd.hypervisor.xen.toolstack import (
    autostart,
    config_file,
    last_domain,
    lifecycle,
    recreate,
    requirements,
    xl,
)
from checkpointd.native import bpf_redirect
from checkpointd.primary.preflight import guest_sample, link_sample
from checkpointd.util import fs, proc
from checkpointd.util.spawn import module_command
from tests.support.fakes.nbd import RemoteDevices
from tests.support.fakes.xen_host import LOCAL, ROOT_FD, ROOT_VARIABLE, toolstack
from tests.support.fakes.xen_host.kernel import DM, ERA_MAP, LOOP, index_of


def apply() -> None:
    root = Path(os.environ[ROOT_VARIABLE])
    assert not os.path.lexists(LOCAL), "the descriptor is in use"
    os.dup2(os.open(root, os.O_PATH), ROOT_FD)
    kernel = RemoteDevices(root / "kernel")
    read = fs.read_attribute
    _replace(proc, read_attribute=lambda path: read(f"{root}/boot_id" if path.endswith("/boot_id") else path))
    _xen(root)
    _block(root, kernel)
    _network(root, kernel)
    _reduce_costs()


def _replace(target: object, **attributes: Any) -> None:
    patch.multiple(target, **attributes).start()  # fails for an attribute that the product no longer has


def _returning(value: object) -> Any:
    return lambda *_, **__: value


def _fail(number: int) -> NoReturn:
    raise OSError(number, os.strerror(number))


def _reduce_costs() -> None:
    _replace(supervisor, lock_memory=_returning(None))  # it would allocate all of ROOT/domains
    _replace(nbd_server, lock_memory=_returning(None), RING_BYTES=16 << 20)
    _replace(guest_sample, SAMPLE_NS=0)
    _replace(link_sample, MAX_BURST_BYTES=link_sample.MIN_BURST_BYTES)
    _replace(procedure, POLL=0.5)
    _replace(copy, SAMPLE_INTERVAL=0.0)
    # These wait for xl's monitor process, which the fake does not have.
    _replace(lifecycle, handle_shutdown=partial(lifecycle.handle_shutdown, limit=0.0))
    _replace(last_domain, RECREATE_TIMEOUT=0.0)


def _xen(root: Path) -> None:
    sysfs, libs = root / "sys/hypervisor", root / "libs"
    load, open_libs, missing, popen = inspection._load, lib._open, requirements.missing, subprocess.Popen.__init__

    def start(process: Any, command: Any, **options: Any) -> None:
        """Start xl through the fork server."""
        popen(process, module_command(toolstack.__name__, *command[1:]) if command[0] == "xl" else command, **options)

    def run_xl(*command: str, timeout: float) -> str:
        """A successful `xl list -l` is frequent, and needs no process."""
        listing = command[1:3] == ("list", "-l") and libxl.listing(int(command[3]))
        return json.dumps(listing) if listing else run(*command, timeout=timeout)

    libxl, run = toolstack.Toolstack(root), xl.run
    _replace(subprocess.Popen, __init__=start)
    _replace(xl, run=run_xl)
    libxl.xen.fake_reset(1, 2)  # for the ioreq server, which stays local to each process
    _replace(recreate, Libxl=_returning(libxl))
    _replace(versions, is_dom0=partial(versions.is_dom0, sysfs), running=partial(versions.running, sysfs))
    _replace(lib, _open=lambda version, _: open_libs(version, str(libs)))
    _replace(
        inspection,
        _load=lambda name, functions: load(str(libs / name), functions),
        PRIVCMD=root / "domains",
        _GUEST_TYPE=sysfs / "guest_type",
    )
    for module in (lib, domain, hypervisor):
        _replace(module, EMULATORS=LOCAL.encode())
    _replace(preflight, missing_modules=partial(preflight.missing_modules, root))
    _replace(config_file, DIRECTORY=root / "etc/xen")
    autostart.starts_at_boot.__defaults__ = (root / "etc/xen/auto",), root / "var/lib/xen/save"
    _replace(restart, INTERFACES=root / "interfaces")
    _replace(
        requirements,
        missing=lambda config, *_: missing(config, str(root)),
        device_model_version=partial(requirements.device_model_version, root=str(root)),
        require_fixed_dom0=partial(requirements.require_fixed_dom0, root=str(root)),
    )


def _block(root: Path, kernel: RemoteDevices) -> None:
    snapshots: dict[str, str] = {}  # the block of each era device's metadata snapshot

    def path_of(device: dm.Device) -> str:
        return "{}/dev/{}:{}".format(root, *device)

    def number(name: str) -> dm.Device:
        return DM, (kernel.ask("mapped").get(name) or _fail(errno.ENXIO))[0]

    def row(name: str, flags: int) -> dm.Table | None:
        found = kernel.ask("mapped").get(name)
        table = dm.Table(*found[1]) if found else None
        if table and table.kind == "mirror" and not flags:  # the status
            words, regions = table.params.split(), table.sectors * dm.SECTOR // geometry.REGION_BYTES
            return table._replace(params=f"2 {words[-6]} {words[-4]} {regions}/{regions} 1 AA 1 core")
        if table and table.kind == "era" and not flags:
            era = kernel.ask("era", name, 0)
            return table._replace(params=f"8 10/2048 {era} {snapshots.get(name, '-')}") if era else None
        return table

    def message(name: str, text: str) -> None:
        snapshots[name] = "1" if text == "take_metadata_snap" else "-"
        if not kernel.ask("era", name, text != "drop_metadata_snap"):
            _fail(errno.ENXIO)

    def read_eras(file: BinaryIO, _: int) -> array[int]:
        regions, _, first = ERA_MAP.unpack(file.read(ERA_MAP.size))
        return array("I", [first] + [0] * (regions - 1))

    def number_of(path: str) -> dm.Device:
        major, is_device, minor = os.path.basename(path).partition(":")
        return (int(major), int(minor)) if is_device else (LOOP, kernel.ask("loop", os.path.realpath(path)))

    def measure(major: int, minor: int, *_: Path) -> geometry.Geometry:
        if major != DM:
            return geometry.measure(Path(path_of((major, minor))))
        sectors = (dict(kernel.ask("mapped").values()).get(minor) or _fail(errno.ENOENT))[0]
        return geometry.Geometry(sectors * dm.SECTOR, dm.SECTOR)

    @contextmanager
    def mirror_log(log: bytes) -> Iterator[dm.Device]:
        (root / "mirror-log").write_bytes(log)
        yield dm.number_of(str(root / "mirror-log"))

    _replace(
        dm,
        CONTROL=str(root / "dev/control"),  # a FIFO, so there are no events
        _ioctl=_returning(None),
        _load=lambda name, table: kernel.ask("load", name, *table),
        _row=row,
        number=number,
        path_of=path_of,
        remove=lambda name, **_: number(name) and kernel.ask("remove", name),
        names=lambda prefix: sorted(name for name in kernel.ask("mapped") if name.startswith(prefix)),
        number_of=number_of,
        number_of_open=lambda fd: number_of(f"/proc/self/fd/{fd}"),
        message=message,
        written_bytes=lambda _: kernel.ask("written"),
        is_busy=_returning(False),
    )
    _replace(geometry, of_device=measure)
    _replace(dm_mirror_log, device=mirror_log)
    _replace(
        loop,
        attach=os.dup,
        backing_file=lambda device: Path(path_of(device)).resolve(),
        backing_inode=_returning(None),
        offset=_returning(0),
        refresh_size=_returning(None),
    )
    _replace(era_map, _read_dm_era=read_eras)
    _replace(hotplug, _PERSISTENT_GRANTS=root / "feature_persistent", _BLOCK_LOCK=root / "block.lock")
    _replace(
        KernelNbd,
        _connect=lambda _, server, size, name, **__: kernel.connect(server, size, name),
        **{name: getattr(kernel, name) for name in ("find", "reconnect", "limit_requests", "disconnect", "number")},
    )


def _network(root: Path, kernel: RemoteDevices) -> None:
    bridge = index_of("xenbr0")

    def names() -> dict[int, str]:
        return {index_of(name): name for name in os.listdir(root / "sys/class/net")}

    def interfaces() -> dict[int, topology.Interface]:
        ports = {at: topology.Interface(name, master=bridge, is_vif=name != "eth0") for at, name in names().items()}
        return ports | {bridge: topology.Interface("xenbr0", "bridge")}

    def create_tap(_: object) -> tc.Tap:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            return tc.Tap(ours.detach(), kernel.ask("tap", server=theirs))

    _replace(
        socket,
        if_nameindex=lambda: list(names().items()),
        if_indextoname=lambda index: names().get(index) or _fail(errno.ENXIO),
        if_nametoindex=lambda name: index_of(name) if name in names().values() else _fail(errno.ENODEV),
    )
    _replace(topology, read_interfaces=interfaces)
    _replace(tc, create_tap=create_tap, is_intact=_returning(True))
    _replace(bpf_redirect, _load=lambda *_: os.open(os.devnull, os.O_RDONLY), count_tcx_programs=_returning(0))
    constants = {"master": bridge, "qdisc": "clsact", "is_up": True, "has_carrier": True, "has_xdp": False}
    _replace(
        Netlink,
        filters=lambda _, index, side: [*map(tuple, kernel.ask("filters", index, side))],
        put_program=lambda _, index, side, _pref, _program, name: kernel.ask("filter", index, side, name),
        remove_program=lambda _, index, side, _pref: kernel.ask("filter", index, side, ""),
        remove_clsact=lambda _, index: [kernel.ask("filter", index, side, "") for side in (INGRESS, EGRESS)],
        **{name: _returning(value) for name, value in constants.items()},
        tx_dropped=_returning(0),
        policer_bursts=_returning([]),
        ports=_returning({}),
    )
    # COLO and drills. No frame reaches a guest, and a probe runs in the host's namespace.
    _replace(buffer, open_capture=lambda name: create_tap(name).fd)
    _replace(packet_socket, open_injector=_returning(nullcontext()))
    _replace(secondary_vm, is_connected=_returning(True))
    _replace(
        isolated_network.IsolatedNetwork,
        __init__=lambda self: self.__dict__.update(fd=os.open(os.devnull, os.O_RDONLY), path=""),
        take=lambda _, ports: [*map(socket.if_nametoindex, ports)],
        add_client=_returning(None),
    )
