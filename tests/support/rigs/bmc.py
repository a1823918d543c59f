"""A simulated BMC (OpenIPMI's ipmi_sim) for the real fence_ipmilan."""

from __future__ import annotations

import shutil
import socket
import subprocess
from pathlib import Path

from checkpointd.util.closing import Closing
from checkpointd.util.fence_device import FenceDevice
from deploy.demos.ports import free_port
from tests.support.harness.processes import until

AGENT = "fence_ipmilan"
PASSWORD = "open-sesame"
LAN = """\
name "bmc"
set_working_mc 0x20
startlan 1
  addr {address} {port}
  priv_limit admin
  allowed_auths_admin md5
  guid 0123456789abcdef0123456789abcdef
endlan
chassis_control "{directory}/chassis"
user 2 true "fence" "{password}" admin 10 md5
"""
CONTROLLER = "mc_setbmc 0x20\nmc_add 0x20 0 no-device-sdrs 0x23 9 8 0x9f 0x1291 0xf02\nmc_enable 0x20\n"
# ipmi_sim runs this for each chassis command.
CHASSIS = """\
#!/bin/sh
cd "${0%/*}" && [ ! -e failing ] || exit 1
echo "$*" >>requests
case $* in
"get power") [ -e off ] && echo power:0 || echo power:1 ;;
"set power 0") [ -e manual ] || : >off ;;
esac
"""


def missing_program() -> str:
    """Return why there can be no simulated BMC on this machine, or "" if there can."""
    missing = [name for name in (AGENT, "ipmitool", "ipmi_sim") if not shutil.which(name, path="/usr/sbin:/usr/bin")]
    return f"{missing[0]} is not installed" if missing else ""


class Bmc(Closing):
    """The BMC of a host that is on."""

    def __init__(self, directory: Path, *, manual: bool = False, address: str = "127.0.0.1") -> None:
        """`manual`: accept requests to power off, but leave the power state to set_power()."""
        directory.mkdir()
        self._directory = directory
        self._files = 0
        self._port = free_port(socket.SOCK_DGRAM)
        lan = LAN.format(address=address, port=self._port, directory=directory, password=PASSWORD)
        for name, text in (("lan", lan), ("controller", CONTROLLER), ("chassis", CHASSIS), ("requests", "")):
            (directory / name).write_text(text)
        (directory / "chassis").chmod(0o700)
        self._set("manual", manual)
        self._process = subprocess.Popen(
            ["ipmi_sim", "-n", "-c", "lan", "-f", "controller", "-s", "."],
            cwd=directory,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
        )
        until(lambda: f":{self._port:04X} " in Path("/proc/net/udp").read_text(), "the start of ipmi_sim")

    def device(self, host: str, **changes: object) -> FenceDevice:
        """Write an options file for this BMC with `changes`, and return the fence device of `host`."""
        # Without a cipher, ipmitool first waits 14 s for a list that ipmi_sim does not provide.
        options = {"ip": "127.0.0.1", "ipport": self._port, "lanplus": 1, "cipher": 3, "power_wait": 0}
        options |= {"username": "fence", "password": PASSWORD, **changes}
        self._files += 1
        file = self._directory / f"options-{self._files}"
        file.touch(0o600)
        file.write_text("".join(f"{name}={value}\n" for name, value in options.items()))
        return FenceDevice((host,), AGENT, (file,))

    @property
    def requests(self) -> list[str]:
        """The chassis commands so far, such as "get power"."""
        return (self._directory / "requests").read_text().splitlines()

    @property
    def off_requests(self) -> int:
        return self.requests.count("set power 0")

    @property
    def on(self) -> bool:
        return not (self._directory / "off").exists()

    def set_power(self, *, on: bool) -> None:
        self._set("off", not on)

    def set_failing(self, *, failing: bool) -> None:
        """Make every chassis command fail, or work again."""
        self._set("failing", failing)

    def _set(self, flag: str, value: bool) -> None:
        if value:
            (self._directory / flag).touch()
        else:
            (self._directory / flag).unlink(missing_ok=True)

    def close(self) -> None:
        """Stop the BMC, as a total loss of power does."""
        self._process.kill()
        self._process.wait()
