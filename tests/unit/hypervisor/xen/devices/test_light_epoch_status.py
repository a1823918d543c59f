"""The advice about full epochs, and the engine's check of the interposer's page. Neither needs QEMU."""

from __future__ import annotations

import ctypes
import fcntl
import os
import re
import subprocess

import pytest

from checkpointd.hypervisor.xen.core.lib import lib
from checkpointd.hypervisor.xen.devices.light_epochs import LightEpochs
from tests.support import ROOT
from tests.support.rigs.virtio_engine import PARK, REQUEST, RUN

RECENT = lib.XEN_RECENT_EPOCHS
CAUSES = {name: getattr(lib, name) for name in dir(lib) if name.startswith("XEN_FULL_")}
EXPECTED = {"XEN_FULL_PERIODIC", "XEN_FULL_LONG_SUSPEND", "XEN_FULL_MISMATCH"}  # an operator cannot avoid these
PAGE_NAME = "checkpointd-interposer-1"
SEALS = fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_SEAL
MFD_ALLOW_SEALING = 2


def after(*runs: tuple[int, int]) -> LightEpochs:
    """Return the statistics after these runs of epochs, each with its kind and its length."""
    epochs = LightEpochs()
    for number, kind in enumerate(kind for kind, length in runs for _ in range(length)):
        epochs.stats.epochs[kind] += 1
        epochs.stats.recent[number % RECENT] = kind
    return epochs


def test_each_cause_is_counted_under_its_documented_name() -> None:
    status = after((lib.XEN_EPOCH_LIGHT, 99), *((kind, kind) for kind in CAUSES.values())).status()
    assert len(CAUSES) == lib.XEN_EPOCH_KINDS - 1
    assert status.light == 99
    assert status.full == {name[len("XEN_FULL_") :].lower().replace("_", "-"): kind for name, kind in CAUSES.items()}
    table = (ROOT / "docs/design/light-epochs.md").read_text().partition("| Cause |")[2].partition("\n\n")[0]
    assert set(re.findall("`(.*?)`", " ".join(row.split("|")[1] for row in table.splitlines()))) == set(status.full)


@pytest.mark.parametrize("name", CAUSES)
def test_advice_has_a_reason_and_a_remedy_for_each_avoidable_cause(name: str) -> None:
    advice = after((CAUSES[name], RECENT)).status().advice
    assert (advice is None) == (name in EXPECTED)
    if advice:
        assert advice.code == "full-epochs"
        assert re.search(r"because \w[^{}]+\.$", advice.message)
        assert re.match(r"\w.+\. See `checkpointd runbook full-epochs`\.$", advice.hint)


def test_advice_needs_more_than_half_of_the_recent_epochs_and_names_the_most_frequent_cause() -> None:
    serial, busy, light = lib.XEN_FULL_SERIAL_PORT, lib.XEN_FULL_BUSY, lib.XEN_EPOCH_LIGHT
    assert after((serial, RECENT // 2)).status().advice is None
    assert after((serial, 5 * RECENT), (light, RECENT // 2)).status().advice is None
    assert after((serial, RECENT // 2), (lib.XEN_FULL_PERIODIC, RECENT // 2)).status().advice is None
    assert "serial port" in str(after((serial, RECENT // 2), (busy, 1)).status().advice)
    assert "5 ms" in str(
        after((serial, RECENT // 2 - 1), (busy, RECENT // 2), (lib.XEN_FULL_PERIODIC, 1)).status().advice
    )


@pytest.mark.parametrize(
    ("kind", "address", "text"),
    [
        (0, 0x61, "I/O port 0x61"),
        (1, 0xFEBF0000, "memory at 0xfebf0000"),
        (2, 1, "IRQ 1"),
        (99, 0, "an emulated device"),
    ],
)
def test_advice_names_the_last_access(kind: int, address: int, text: str) -> None:
    epochs = after((lib.XEN_FULL_OTHER_ACCESS, RECENT))
    epochs.stats.access_kind, epochs.stats.access_address = kind, address
    assert text in str(epochs.status().advice)


@pytest.mark.parametrize(("device", "text"), [(b"uhci", "`uhci`"), (b"", "`unnamed`"), (b"{0} %s", "`{0} %s`")])
def test_advice_names_the_refused_device(device: bytes, text: str) -> None:
    epochs = after((lib.XEN_FULL_UNKNOWN_DEVICE, RECENT))
    epochs.stats.device = device
    assert text in str(epochs.status().advice)


@pytest.mark.parametrize(
    ("name", "size", "seals", "is_accepted"),
    [
        pytest.param(PAGE_NAME, 4096, SEALS, True, id="as created"),
        pytest.param(PAGE_NAME, 4096, SEALS | fcntl.F_SEAL_GROW, True, id="a further seal, as with vm.memfd_noexec"),
        pytest.param(PAGE_NAME, 4096, 0, False, id="unsealed"),
        pytest.param(PAGE_NAME, 4096, fcntl.F_SEAL_SEAL | fcntl.F_SEAL_GROW, False, id="can shrink"),
        pytest.param(PAGE_NAME, 4096, SEALS | fcntl.F_SEAL_WRITE, False, id="read-only"),
        pytest.param(PAGE_NAME, 64, SEALS, False, id="short"),
        pytest.param(f"{PAGE_NAME}0", 4096, SEALS, False, id="another version"),
        pytest.param(f"{PAGE_NAME} (deleted)", 4096, SEALS, False, id="a longer name"),
    ],
)
def test_release_writes_only_to_a_sealed_page_of_this_version(
    name: str, size: int, seals: int, *, is_accepted: bool
) -> None:
    """A new process has the page among its first descriptors, like QEMU."""
    with open(ctypes.CDLL(None).memfd_create(name.encode(), MFD_ALLOW_SEALING), "r+b", buffering=0) as page:
        page.truncate(size)
        os.pwrite(page.fileno(), bytes([PARK]), 4 * REQUEST)
        fcntl.fcntl(page, fcntl.F_ADD_SEALS, seals)
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=page) as process:
            lib.xen_light_release(process.pid)
        assert os.pread(page.fileno(), 1, 4 * REQUEST) == bytes([RUN if is_accepted else PARK])
