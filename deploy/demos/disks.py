"""The demo of `--mode disks`: kills a mirrored guest's host, and verifies that the standby boots it with its writes."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from deploy.demos.kv import KvClient, KvTimeoutError, UdpTransport
from deploy.demos.rig import Rig
from deploy.demos.scenario import DISK, DOMID, check_killed, conclusion, interval_option

FATAL_EPOCH = 200  # the host is killed while this disk epoch is sent; a write and its flush take one epoch each
KEY_IN_MEMORY = "unsaved"  # is set once and never flushed


@dataclass(frozen=True, slots=True)
class DisksResult:
    """The results of this demo. `ok`: the standby has booted the guest, and each confirmed write is present."""

    ok: bool
    seed: int
    confirmed: int  # writes
    violations: list[str]
    failover_ms: int  # from the kill until the guest ran again

    def as_dict(self) -> dict[str, object]:
        """Return the object that --json prints."""
        return asdict(self)


class _Writer(threading.Thread):
    """A client that sets and flushes one new key after another, until `stopping` is set."""

    def __init__(self, client: KvClient, seed: int) -> None:
        super().__init__(name="writer", daemon=True)
        self._client, self._seed = client, seed
        self.confirmed: dict[str, str] = {}
        self.stopping = threading.Event()

    def run(self) -> None:
        with suppress(KvTimeoutError, OSError):  # the verification reports a guest that does not respond
            while not self.stopping.is_set():
                key, value = f"key{len(self.confirmed)}", str(self._seed + len(self.confirmed))
                self._client.set(key, value)
                if self._client.save(key).value == value:  # otherwise the reboot came between the two requests
                    self.confirmed[key] = value


def run(directory: Path, *, interval: int | None, memory: str, seed: int, output: Callable[[str], None]) -> DisksResult:
    """Run the demo in `directory`; the arguments are as for scenario.run(). Raises RigError, DemoError."""
    with Rig(directory) as rig:
        output(f"Starting a guest with {memory} of memory and a disk, a secondary, and a primary with --mode disks.")
        guest = rig.guest_is_up(rig.guest(DOMID, "--memory", memory, "--disk", DISK))
        address = str(EmbeddedHypervisor("primary", rig.run_dir).find(domid=DOMID).config["address"])
        secondary = rig.secondary().ready()
        faults = f"primary.before-disk-epoch>send.end@{FATAL_EPOCH}=kill-host+kill"
        primary = rig.primary(DOMID, "--mode", "disks", *interval_option(interval), faults=faults)
        heading, table, *_ = rig.run("status", "--wait", "protected", "--timeout", "2m").split("\n\n")
        output(f"\n{heading}\n\n{table}\n")
        output(f"The guest is never suspended. A client writes to udp://{address}, and flushes each write.")
        with closing(UdpTransport(address)) as transport:
            client = KvClient(transport, "writer")
            client.set(KEY_IN_MEMORY, "set")
            writer = _Writer(client, seed)
            writer.start()
            check_killed(guest, primary)
            killed = time.monotonic()
            writer.stopping.set()
            output("Killed the guest's host and the primary with SIGKILL, in the middle of a disk epoch.")
            secondary.state("active")
            failover_ms = round(1000 * (time.monotonic() - killed))
            output(
                f"The secondary fenced the host and booted the guest from its disk, {failover_ms} ms after the kill."
            )
            writer.join()
            lost = [key for key, value in writer.confirmed.items() if client.get(key).value != value]
            has_memory = bool(client.get(KEY_IN_MEMORY).version)
    count = len(writer.confirmed)
    output(f"\ndisk     {count - len(lost)} of {count} confirmed writes are present")
    if not has_memory:
        output("memory   a key that was never flushed is gone, as after any reboot")
    ok = count > 0 and not lost
    output("\nNo confirmed write was lost." if ok else conclusion(ok, seed))
    return DisksResult(ok, seed, count, [f"{key} was lost" for key in lost], failover_ms)
