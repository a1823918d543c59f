"""The rules of the readiness check, and the facts that it gathers."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.daemon.config import SecondaryOptions
from checkpointd.daemon.status import ReplicaStatus
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import PAGE_SIZE, Capacity
from checkpointd.hypervisor.capacity import pvh_mapping_cost
from checkpointd.hypervisor.xen.inspection import cpu_policy
from checkpointd.secondary.guest.monitor import FailoverMonitor
from checkpointd.secondary.guest.readiness import HostFacts, ReadinessCheck, assess, drill_shortage
from checkpointd.util.check_result import MIB, Verdict, first_refusal
from checkpointd.util.cpu_policy import CpuPolicy
from checkpointd.util.domain_info import MAX_PAGES, DomainInfo, HostIdentity
from checkpointd.util.errors import HypervisorError

GIB, RAM = 1024 * MIB, 160 * MIB
UUID = "12345678-1234-4234-8234-123456789abc"
CPU = CpuPolicy((0x0183FBFF, 0x80202001), (0xD, 2, 0x80000021))
# A PVH guest, whose p2m has the hole below 4 GiB.
GUEST = DomainInfo(UUID, 4, "web", 1_044_480, RAM // PAGE_SIZE, "xen", HostIdentity("b", 0, 0), {"xen": "4.17"})
GUEST = GUEST.requiring(CPU, None)
BITMAPS = 2 * GUEST.nr_pfns
CHECKSUMS = 16 * GUEST.ram_pages
REST = 100 * MIB + 100 * MIB // 256  # of a replica that has 60 MiB, with its checksums
DOMAIN = RAM + RAM // 128 + MIB + 4 * MIB
CAPACITY = Capacity(2 * GIB, GIB, "4.17", CPU)
HOST = HostFacts(SecondaryOptions(receive_buffer=256 * MIB, disk_journal=64 * MIB), "xen", 4 * GIB, capacity=CAPACITY)


def codes(guest: DomainInfo = GUEST, host: HostFacts = HOST, *, colo: bool = False, **capacity: Any) -> list[str]:
    results = assess(guest, replace(host, capacity=replace(CAPACITY, **capacity)), colo=colo)
    return [each.code for each in results if each.verdict is not Verdict.OK]


def with_replica(uuid: str, size: int, epoch: int | None = None, host: HostFacts = HOST) -> HostFacts:
    status = Mock(ReplicaStatus, uuid=uuid, reserved_bytes=RAM, replica_bytes=size, committed_epoch=epoch)
    return replace(host, replicas={uuid: status})


@pytest.mark.parametrize(
    ("host", "needed"),
    [
        pytest.param(HOST, RAM + BITMAPS + CHECKSUMS, id="new"),
        pytest.param(with_replica(UUID, 60 * MIB), REST, id="own sync"),
        pytest.param(with_replica("other", 60 * MIB), RAM + BITMAPS + CHECKSUMS + REST, id="other sync"),
        pytest.param(with_replica("other", RAM), RAM + BITMAPS + CHECKSUMS, id="other complete"),
        pytest.param(replace(HOST, retained={UUID: RAM}), BITMAPS + CHECKSUMS, id="retained"),
        pytest.param(replace(with_replica(UUID, 0), retained={UUID: RAM}), CHECKSUMS, id="being moved"),
        pytest.param(replace(HOST, retained={"other": RAM}), RAM + BITMAPS + CHECKSUMS, id="other retained"),
    ],
)
def test_replica_needs_what_is_yet_to_be_allocated(host: HostFacts, needed: int) -> None:
    assert codes(host=host, xen="", memory_free=needed) == ["peer-memory-tight"]
    assert codes(host=host, xen="", memory_free=needed - 1) == ["insufficient-memory"]


def boot_refusal(host: HostFacts = HOST, **capacity: Any) -> str | None:
    problem = first_refusal(assess(GUEST, replace(host, capacity=replace(CAPACITY, **capacity)), memory=False))
    return problem and problem.code


@pytest.mark.parametrize("capacity", [{"xen": "4.16"}, {"cpu": replace(CPU, vendor=1)}, {"memory_free": 0}])
def test_boot_needs_no_equal_xen_or_cpu_and_no_mappings(capacity: dict[str, Any]) -> None:
    assert first_refusal(assess(GUEST, replace(HOST, capacity=replace(CAPACITY, **capacity))))
    assert boot_refusal(**capacity) is None


@pytest.mark.parametrize(
    ("host", "capacity", "needed"),
    [
        (with_replica(UUID, 0, epoch=7), {}, DOMAIN),
        (with_replica(UUID, 60 * MIB, epoch=7), {"domains": {UUID: 60 * MIB}}, 100 * MIB),
        (with_replica("other", 0, epoch=7), {}, 2 * DOMAIN),
        (with_replica(UUID, 60 * MIB, epoch=7), {"xen": ""}, 100 * MIB),
    ],
)
def test_boot_needs_room_for_the_guest(host: HostFacts, capacity: dict[str, Any], needed: int) -> None:
    results = [
        boot_refusal(host, **capacity, memory_free=free, guest_memory_free=free) for free in (needed, needed - 1)
    ]
    assert results == [None, "insufficient-memory"]


def test_disk_epoch_does_not_count_as_a_complete_replica() -> None:
    host = with_replica(UUID, 0, epoch=7)
    host.replicas[UUID].copy_to_promote = "disks"
    assert codes(host=host, memory_free=0) == ["insufficient-memory"]


@pytest.mark.parametrize(
    ("vcpus", "host", "domains", "needed"),
    [
        (1, HOST, {}, DOMAIN),
        (8, HOST, {}, DOMAIN + 7 * MIB),
        (1, HOST, {UUID: 60 * MIB}, 100 * MIB),
        (1, with_replica("other", RAM), {}, 2 * DOMAIN),
        (1, with_replica("other", RAM), {"other": RAM}, DOMAIN),
    ],
)
def test_domain_needs_what_xen_has_yet_to_assign(
    vcpus: int, host: HostFacts, domains: dict[str, int], needed: int
) -> None:
    guest = replace(GUEST, config={**GUEST.config, "vcpus": vcpus})
    assert codes(guest, host, domains=domains, guest_memory_free=needed) == []
    assert codes(guest, host, domains=domains, guest_memory_free=needed - 1) == ["insufficient-memory"]


def test_complete_replica_needs_more_memory_only_if_the_guest_runs_in_it() -> None:
    host = with_replica(UUID, 60 * MIB, epoch=1)
    assert codes(host=host, memory_free=0, guest_memory_free=0, domains={UUID: RAM}) == ["peer-memory-tight"]
    assert codes(host=host, xen="", memory_free=REST) == ["peer-memory-tight"]
    assert codes(host=host, xen="", memory_free=REST - 1) == ["insufficient-memory"]


@pytest.mark.parametrize(
    ("buffer", "colo", "disks", "more"),
    [
        (256, False, {}, 256),
        (512, False, {}, 512),
        (256, True, {}, 256 + 160 + 128),
        (256, True, {"xvda": GIB}, 256 + 160 + 128 + 64),
    ],
)
def test_buffers_and_colo_only_cause_a_warning(buffer: int, colo: bool, disks: dict[str, int], more: int) -> None:
    guest, enough = replace(GUEST, disks=disks), RAM // 512 + BITMAPS + CHECKSUMS + 12 * GUEST.ram_pages + more * MIB
    host = replace(HOST, options=replace(HOST.options, receive_buffer=buffer * MIB // 2))
    assert codes(guest, host, colo=colo, memory_free=enough) == []
    assert codes(guest, host, colo=colo, memory_free=enough - 1) == ["peer-memory-tight"]


@pytest.mark.parametrize(("host", "ram"), [(HOST, RAM), (with_replica(UUID, 0), RAM), (with_replica("b", 0), 2 * RAM)])
def test_state_directory_smaller_than_all_guests_causes_a_warning(host: HostFacts, ram: int) -> None:
    assert codes(host=replace(host, state_dir_free=ram + 256 * MIB)) == []
    assert codes(host=replace(host, state_dir_free=ram + 256 * MIB - 1)) == ["peer-spill-space-low"]


def test_larger_definition_needs_the_difference_to_the_complete_replica() -> None:
    guest, host = replace(GUEST, ram_pages=3 * GUEST.ram_pages), with_replica(UUID, RAM, epoch=1)
    assert codes(guest, host, domains={UUID: RAM}, guest_memory_free=2 * RAM) == []
    assert codes(guest, host, domains={UUID: RAM}, guest_memory_free=2 * RAM - 1) == ["insufficient-memory"]


def test_address_space_is_bounded_by_the_guest_and_by_the_host() -> None:
    assert codes(replace(GUEST, nr_pfns=1 << 24)) == ["address-space-too-large"]
    assert codes(host=replace(HOST, memory_total=12 * GUEST.nr_pfns - 1)) == ["insufficient-memory"]


@pytest.mark.parametrize(("kernel", "verdict"), [("=y", []), (" is not set", ["insufficient-memory"])])
def test_dom0_needs_only_the_mappings_of_a_large_guest(tmp_path: Path, kernel: str, verdict: list[str]) -> None:
    guest = replace(GUEST, nr_pfns=4500 * MIB // PAGE_SIZE, ram_pages=4200 * MIB // PAGE_SIZE)
    host = replace(HOST, options=SecondaryOptions(), memory_total=1280 * MIB)
    free: dict[str, Any] = {"memory_free": 700 * MIB, "guest_memory_free": 4250 * MIB}
    assert codes(guest, host, **free) == []
    assert codes(guest, host, colo=True, **free) == ["peer-memory-tight"]
    (tmp_path / "config").write_text(f"CONFIG_XEN=y\nCONFIG_XEN_UNPOPULATED_ALLOC{kernel}\n")
    assert codes(guest, host, mapping_cost=pvh_mapping_cost(tmp_path / "config"), **free) == verdict
    assert pvh_mapping_cost(tmp_path / "missing") == PAGE_SIZE


def test_all_replicas_together_must_be_mappable() -> None:
    host = with_replica("other", RAM)
    assert codes(host=host, mappable=2 * RAM) == []
    short = replace(host, capacity=replace(CAPACITY, mappable=2 * RAM - 1))
    assert "vm.max_map_count=512" in str(first_refusal(assess(GUEST, short)))


def test_colo_on_xen_needs_dom0_memory_only_for_its_own_checkpoint(xen: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("checkpointd.secondary.guest.readiness.available_memory", lambda: RAM + 128 * MIB)
    check = ReadinessCheck(HOST.options, xen, list)
    assert check.secondary_vm_shortage([GUEST], 1 << 50) is None
    assert check.secondary_vm_shortage([replace(GUEST, ram_pages=GUEST.ram_pages + 1)], 0)
    for available in (1 << 40, 0):  # the operator adds memory, and the checkpoints then take it
        monkeypatch.setattr("checkpointd.secondary.guest.readiness.available_memory", Mock(return_value=available))
        assert check.secondary_vm_shortage([GUEST, GUEST], 0) is None


def test_xen_and_qemu_must_not_be_older() -> None:
    assert (codes(xen="4.20"), codes(xen="4.9")) == ([], ["peer-version-older"])
    hvm = GUEST.requiring(CPU, "7.2.22")
    found = [codes(hvm, replace(HOST, emulator=version)) for version in ("7.1.30", "7.2.9", "7.2.22", "10.0.8", "")]
    assert found == [["peer-version-older"], [], [], [], ["version-unknown"]]
    assert codes(host=replace(HOST, emulator="")) == []


def test_unversioned_machine_needs_the_same_release_series_of_qemu() -> None:
    hvm = GUEST.requiring(CPU, "7.2.22", same_series=True)
    found = [codes(hvm, replace(HOST, emulator=version)) for version in ("7.2.9", "7.2.30", "10.0.8")]
    assert found == [[], [], ["peer-machine-differs"]]


@pytest.mark.parametrize(
    ("cpu", "text"),
    [
        (replace(CPU, features=(0x0183FBFE, 0x00202001)), " 2 of the guest's CPU features"),
        (replace(CPU, features=CPU.features[:1]), " 4 of the guest's CPU features"),
        (replace(CPU, leaves=(0xB, 2, 0x80000021)), "CPUID leaves"),
        (replace(CPU, leaves=(0xD, 0, 0x80000021)), "CPUID leaves"),
        (replace(CPU, leaves=(0xD, 2, 0x80000008)), "CPUID leaves"),
        (replace(CPU, vendor=1), "another vendor"),
    ],
)
def test_older_cpu_is_refused(cpu: CpuPolicy, text: str) -> None:
    assert text in str(first_refusal(assess(GUEST, replace(HOST, capacity=replace(CAPACITY, cpu=cpu)))))


def test_newer_cpu_passes_and_unreported_cpu_is_unknown() -> None:
    assert codes(cpu=CpuPolicy((0xFFFFFFFF, 0xFFFFFFFF, 1), (0x16, 2, 0x80000021))) == []
    assert codes(cpu=replace(CPU, features=())) == codes(cpu=replace(CPU, leaves=())) == ["cpu-unknown"]
    assert codes(GUEST.requiring(CpuPolicy(), None)) == ["cpu-unknown"]


@pytest.mark.parametrize(("gib", "expected"), [(64, []), (65, ["cpu-features-missing"])])
def test_narrower_physical_addresses_are_refused_only_if_the_guest_exceeds_them(gib: int, expected: list[str]) -> None:
    def cpu(bits: int) -> CpuPolicy:
        return CpuPolicy.parse(str(cpu_policy({(0x80000008, 0): {"a": 0x3000 | bits}}, 0)))

    config = {**GUEST.config, MAX_PAGES: 64 * GIB // PAGE_SIZE}  # it has ballooned down
    guest = replace(GUEST, nr_pfns=gib * GIB // PAGE_SIZE, config=config).requiring(cpu(46), None)
    assert (codes(guest, cpu=cpu(36)), codes(guest, cpu=cpu(39))) == (expected, [])


@pytest.mark.parametrize(("free", "expected"), [(32 * MIB, "peer-memory-tight"), (31 * MIB, "insufficient-memory")])
def test_complete_replica_of_an_hvm_guest_needs_memory_for_qemu(free: int, expected: str) -> None:
    hvm, host = GUEST.requiring(CPU, "7.2"), with_replica(UUID, RAM, epoch=1)
    assert codes(hvm, host, memory_free=free, domains={UUID: RAM}) == [expected]


@pytest.fixture
def xen() -> Mock:
    hypervisor = Mock(creates_volumes=False, records=OwnershipStore)
    hypervisor.name = "xen"
    hypervisor.capacity.return_value, hypervisor.check_can_restore.return_value = CAPACITY, None
    return hypervisor


def test_check_probes_volumes_and_directories(xen: Mock, tmp_path: Path) -> None:
    def code(**changes: Any) -> str | None:
        options = replace(SecondaryOptions(state_dir=tmp_path / "state", disk_journal=MIB), **changes)
        problem = ReadinessCheck(options, xen, list).problem(replace(GUEST, nr_pfns=16, disks={"xvda": GIB}))
        return problem.code if problem else None

    assert code() is None
    assert code(disk_journal=1 << 60) == "no-journal-space"
    xen.volumes.side_effect = HypervisorError("There is no /dev/vg/web.")
    assert code() == "disks-unusable"


@pytest.mark.parametrize(
    ("guest_cpu", "guest_qemu", "host_cpu", "host_qemu"),
    [(CPU, "7.2", CPU, ""), (CPU, "", CPU, "7.2"), (CPU, "7.2", CpuPolicy(), "7.2"), (CpuPolicy(), "7.2", CPU, "7.2")],
)
def test_unknown_cpu_or_qemu_is_not_ready_but_refuses_no_session_or_boot(
    xen: Mock, guest_cpu: CpuPolicy, guest_qemu: str, host_cpu: CpuPolicy, host_qemu: str
) -> None:
    xen.capacity.return_value, xen.emulator_version.return_value = replace(CAPACITY, cpu=host_cpu), host_qemu
    guest, check = GUEST.requiring(guest_cpu, guest_qemu), ReadinessCheck(HOST.options, xen, list)
    fencer, worker = Mock(test_fence=lambda: None), Mock(problem=lambda: None, disks=Mock(stall=""))
    monitor = FailoverMonitor(UUID, Mock(readiness=check), fencer, worker, Mock())
    for checked in (monitor._check_host(guest), monitor._check_switchover(guest, memory=True)):
        assert "does not report" in str(checked.problem)
    assert (check.problem_without_blocking(guest), check.problem(guest.for_boot())) == (None, None)


def test_check_without_blocking_runs_no_probe(xen: Mock, tmp_path: Path) -> None:
    check = ReadinessCheck(SecondaryOptions(state_dir=tmp_path / "missing"), xen, list)
    assert check.problem_without_blocking(replace(GUEST.requiring(CPU, "7.2"), disks={"xvda": GIB})) is None
    assert {call[0] for call in xen.mock_calls} == {"require_allowed", "capacity"}


def test_failed_measurement_is_not_ready_but_refuses_no_session(xen: Mock) -> None:
    xen.capacity.side_effect = HypervisorError("No memory for a hypercall.")
    check = ReadinessCheck(HOST.options, xen, list)
    assert (str(check.problem(GUEST)), check.problem_without_blocking(GUEST)) == ("No memory for a hypercall.", None)


def test_drill_needs_a_second_domain_and_its_buffers_beside_a_sync() -> None:
    replicas = [*with_replica(UUID, RAM).replicas.values(), *with_replica("other", 0).replicas.values()]
    local = 2 * GUEST.ram_pages * CAPACITY.mapping_cost + CHECKSUMS
    enough = replace(CAPACITY, memory_free=MIB + local, guest_memory_free=2 * DOMAIN, domains={UUID: RAM})
    assert drill_shortage(GUEST, MIB, enough, replicas) is None
    assert "--buffer" in str(drill_shortage(GUEST, MIB + 1, enough, replicas))
    assert "max_map_count" in str(drill_shortage(GUEST, MIB, replace(enough, mappable=2 * RAM - 1), replicas))
    assert "from Xen" in str(drill_shortage(GUEST, MIB, replace(enough, guest_memory_free=2 * DOMAIN - 1), replicas))
