"""The comparator on a routed LAN: replayed input, output of only one VM, address resolution and link maintenance."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from checkpointd.secondary.colo.comparator import ComparatorLimits
from tests.support.examples.ethernet import ACK, FIN, RST, SYN, URG, V4, V6, Flow
from tests.unit.secondary.colo.test_comparator import Rig

INTERVAL = 100  # ns
BROADCAST = b"\xff" * 6
VIRTUAL_MAC, MASTER_MAC, BACKUP_MAC = bytes.fromhex("00005e000101"), b"\2" * 6, b"\4" * 6
FLOWS = {
    "ipv4": V4,
    "ipv6": V6,
    "ipv4-vlan": replace(V4, tags=b"\x81\0\0\7"),
    "ipv6-qinq": replace(V6, tags=b"\x88\xa8\0\5\x81\0\0\7"),
}

Frames = Callable[[Flow], list[bytes]]


@pytest.fixture(params=FLOWS)
def flow(request: pytest.FixtureRequest) -> Flow:
    return FLOWS[request.param]


def to(flow: Flow, host: int, mac: bytes = BROADCAST) -> Flow:
    """Return the flow to the address that ends in `host`."""
    return replace(flow, destination=flow.destination[:-1] + bytes((host,)), destination_mac=mac)


def divergence_after_interval(rig: Rig) -> str | None:
    rig.tick(0, INTERVAL)
    rig.tick(INTERVAL - 1, INTERVAL)
    assert rig.divergence is None
    rig.tick(INTERVAL, INTERVAL)
    return rig.divergence


# ---------------------------------------------------------------- replayed input

# What the feed shows of the guest and of the client after the request.
AFTER_REQUEST: dict[str, tuple[Frames, Frames]] = {
    "acknowledged": (lambda f: [f.tcp(100, 53, b"ok")], lambda f: []),
    "partly acknowledged": (lambda f: [f.tcp(100, 51)], lambda f: []),
    "reset by the guest": (lambda f: [f.tcp(100, 53, b"ok"), f.tcp(102, 53, flags=RST | ACK)], lambda f: []),
    "reset by the client": (lambda f: [], lambda f: [f.tcp(53, 0, flags=RST)]),
    "ports reused": (lambda f: [f.tcp(7000, 10, flags=SYN | ACK)], lambda f: [f.tcp(9, 0, flags=SYN)]),
    "ports reused, SYN lost": (lambda f: [f.tcp(7000, 10, flags=SYN | ACK)], lambda f: []),
    "closed by both": (lambda f: [f.tcp(100, 54, b"ok", FIN | ACK)], lambda f: [f.tcp(53, 100, flags=FIN | ACK)]),
    "retransmitted": (lambda f: [f.tcp(100, 53, b"ok")], lambda f: [f.tcp(50, 100, b"pay")]),
    "answered through another router": (lambda f: [to(f, 2, BACKUP_MAC).tcp(100, 53, b"ok")], lambda f: []),
    "answered in an unparsed frame": (
        lambda f: [f.tcp(100, 53, b"!", ACK | URG), f.tcp(101, 0, flags=RST)],
        lambda f: [],
    ),
    "history evicted": (lambda f: [f.on_port(port).tcp(0, 0) for port in range(4)], lambda f: []),
}


@pytest.mark.parametrize("name", AFTER_REQUEST)
@pytest.mark.parametrize("handshake_seen", [True, False])
def test_request_that_may_have_been_executed_is_not_replayed(flow: Flow, name: str, handshake_seen: bool) -> None:
    guest, client = AFTER_REQUEST[name]
    first = flow.tcp(99, 50, flags=SYN | ACK) if handshake_seen else flow.tcp(100, 50)
    rig, request = Rig(first, limits=ComparatorLimits(flows=4)), flow.reverse().tcp(50, 100, b"pay")
    rig.input(request, *client(flow.reverse()))
    rig.primary(*guest(flow))
    for _ in range(2):
        rig.start(rig.checkpoint())
        assert request not in rig.delivered()


@pytest.mark.parametrize("payload", [b"", b"pay"])
@pytest.mark.parametrize("greeting", [True, False])
def test_segment_with_valid_syn_cookie_is_not_replayed(flow: Flow, payload: bytes, greeting: bool) -> None:
    """The records of the guest's reply and reset may have been lost."""
    rig = Rig(flow.tcp(99, 50, flags=SYN | ACK), *[flow.tcp(100, 50, b"hello")] * greeting)
    rig.input(flow.reverse().tcp(50, 100, payload))
    rig.start(rig.checkpoint())
    assert rig.delivered() == []


@pytest.mark.parametrize(("sent", "received"), [(1, 0), (3, 0), (40, 40), (42, 40), (5000, 5003)])
def test_later_segment_with_valid_syn_cookie_is_not_replayed(flow: Flow, sent: int, received: int) -> None:
    """Linux checks only the difference between the ack and sequence numbers, which an echo service preserves."""
    rig = Rig(flow.tcp(99, 50, flags=SYN | ACK), flow.tcp(100, 50 + received, bytes(sent)))
    rig.input(flow.reverse().tcp(50 + received, 100 + sent, b"pay"))
    rig.start(rig.checkpoint())
    assert rig.delivered() == []


def test_last_ack_of_closed_connection_is_not_replayed(flow: Flow) -> None:
    """The secondary VM would answer it with a reset."""
    rig = Rig(flow.tcp(100, 51, flags=FIN | ACK))
    rig.input(flow.reverse().tcp(51, 101))
    rig.start(rig.checkpoint())
    assert rig.delivered() == []


def test_upload_and_reset_are_replayed(flow: Flow) -> None:
    rig = Rig(flow.tcp(99, 50, flags=SYN | ACK), flow.tcp(100, 1050))
    frames = [flow.reverse().tcp(1050, 100, b"more"), flow.on_port(1).reverse().tcp(5, 0, flags=RST)]
    rig.input(*frames)
    rig.start(rig.checkpoint())
    assert rig.delivered() == frames


# ---------------------------------------------------------------- output of only the secondary VM

CLOSES: dict[str, Frames] = {
    "reset": lambda f: [f.tcp(100, 50, flags=RST | ACK)],
    "FIN": lambda f: [f.tcp(100, 50, flags=FIN | ACK)],
    "error and FIN": lambda f: [f.tcp(100, 50, b"bye"), f.tcp(103, 50, flags=FIN | ACK)],
    "error and reset": lambda f: [f.tcp(100, 50, b"bye"), f.tcp(103, 50, flags=RST | ACK)],
}
COMPARABLE: dict[str, Frames] = {
    **CLOSES,
    "data": lambda f: [f.tcp(100, 50, b"a")],
    "data on an unknown connection": lambda f: [f.on_port(1).tcp(-1, 5, b"a")],
    "reset of an unknown connection": lambda f: [f.on_port(1).tcp(0, 0, flags=RST)],
    "datagram": lambda f: [f.udp(b"a")],
    "ICMP error": lambda f: [f.ip(1 if len(f.source) == 4 else 58, b"\3\3" + bytes(6))],
    "address reply": lambda f: [f.address_reply()],
}
EXTRA: dict[str, Frames] = {
    **COMPARABLE,
    "connect": lambda f: [f.on_port(1).tcp(0, 0, flags=SYN)],
    "unparsed": lambda f: [f.udp(b"abc")[:-1]],
}


@pytest.mark.parametrize("name", EXTRA)
def test_output_of_only_secondary_vm_diverges_after_interval(flow: Flow, name: str) -> None:
    rig = Rig(flow.tcp(100, 50))
    rig.secondary(*EXTRA[name](flow))
    assert divergence_after_interval(rig) == "secondary-only"


@pytest.mark.parametrize("name", COMPARABLE)
@pytest.mark.parametrize("blocked", [True, False])
def test_output_that_primary_vm_sends_later_is_no_divergence(flow: Flow, name: str, blocked: bool) -> None:
    rig, frames = Rig(flow.tcp(100, 50)), COMPARABLE[name](flow)
    rig.secondary(*frames)
    rig.tick(0, INTERVAL)
    rig.primary(*[flow.on_port(9).udp(b"waits")] * blocked, flow.tcp(100, 50), *frames)
    assert (divergence_after_interval(rig), rig.matched) == (None, 0 if blocked else rig.number)


@pytest.mark.parametrize("name", CLOSES)
@pytest.mark.parametrize("garbage", [b"", b"\0"])
def test_keep_alive_on_connection_that_secondary_vm_closed_waits(flow: Flow, name: str, garbage: bytes) -> None:
    rig = Rig(flow.tcp(100, 50))
    rig.secondary(*CLOSES[name](flow))
    assert rig.primary(flow.tcp(99, 50, garbage)) == 0


def test_earlier_reset_of_both_vms_for_stray_segment_hides_no_divergence(flow: Flow) -> None:
    rig, stray = Rig(flow.tcp(100, 50)), flow.tcp(7000, 0, flags=RST)
    rig.primary(stray)
    rig.secondary(stray, flow.tcp(100, 50, flags=RST | ACK))
    assert divergence_after_interval(rig) == "secondary-only"


@pytest.mark.parametrize("name", [*CLOSES, "data"])
@pytest.mark.parametrize("noise", ["stray SYN", "later reset of both VMs", "acks of both VMs"])
def test_other_segments_on_the_connection_hide_no_divergence(name: str, noise: str) -> None:
    rig = Rig(V4.tcp(100, 50))
    if noise == "stray SYN":
        rig.input(V4.reverse().tcp(7000, 0, flags=SYN))
    before = [V4.tcp(100, 50)] * (noise == "acks of both VMs")
    after = [V4.tcp(7000, 0, flags=RST)] * (noise == "later reset of both VMs")
    rig.secondary(*before, *COMPARABLE[name](V4), *after)
    rig.primary(*before, *after)
    assert divergence_after_interval(rig) == "secondary-only"


@pytest.mark.parametrize("interface", [0, 1])
def test_duplicate_datagram_of_secondary_vm_diverges(interface: int) -> None:
    rig = Rig()
    rig.primary(V4.udp(b"a"))
    rig.secondary(V4.udp(b"a"))
    rig.secondary(V4.udp(b"a"), interface=interface)
    assert divergence_after_interval(rig) == "secondary-only"


def test_secondary_vm_that_stays_slightly_ahead_is_no_divergence(flow: Flow) -> None:
    rig = Rig()
    for step in range(9):
        rig.secondary(flow.tcp(step - 4, 1, b"a"), flow.udp(b"a"))
        rig.tick(step * INTERVAL, INTERVAL)
        rig.primary(flow.tcp(step - 4, 1, b"a"), flow.udp(b"a"))
    assert (rig.matched, rig.divergence) == (18, None)


def test_retransmissions_and_announcements_of_secondary_vm_are_no_divergence(flow: Flow) -> None:
    earlier = [flow.tcp(100, 50, b"ab", FIN | ACK), flow.on_port(1).tcp(7, 1, flags=SYN | ACK)]
    rig = Rig(*earlier)
    rig.secondary(*earlier, flow.on_port(2).tcp(5, 5), flow.announcement(), flow.ethernet(0x8035, bytes(28)))
    rig.secondary(*MAINTENANCE.values())
    assert divergence_after_interval(rig) is None


def test_output_of_secondary_vm_after_next_checkpoint_is_no_divergence() -> None:
    rig = Rig()
    rig.secondary(V4.udp(b"a"))
    rig.checkpoint()
    assert divergence_after_interval(rig) is None


# ---------------------------------------------------------------- address resolution


def answers(rig: Rig, flow: Flow) -> dict[int, bytes]:
    """Return the MAC addresses in the VM's input, by the last byte of the IP address."""
    found = {}
    for frame in rig.delivered():
        assert frame[24:].startswith(flow.tags)
        host, mac = (frame[-11], frame[-20:-14]) if len(flow.source) == 4 else (frame[-9], frame[-6:])
        found[host] = mac
    return found


def resolve(rig: Rig, flow: Flow, *hosts: int) -> dict[int, bytes]:
    rig.delivered()
    rig.secondary(*(to(flow, host).address_request() for host in hosts))
    return answers(rig, flow)


@pytest.mark.parametrize("primary_first", [True, False])
def test_gateways_and_neighbour_resolve_to_next_hops_of_primary_vm(flow: Flow, primary_first: bool) -> None:
    rig = Rig()
    # A VRRP master uses its own MAC address for the packets that it forwards or sends.
    rig.input(to(flow, 2, MASTER_MAC).reverse().udp(b"request"), to(flow, 254, MASTER_MAC).reverse().udp(b"DNS"))
    hops = [(9, b"\6" * 6), (2, VIRTUAL_MAC), (3, VIRTUAL_MAC), (4, BACKUP_MAC)]
    replies = [to(flow, host, mac).udp(b"reply") for host, mac in hops]
    rig.primary(*replies * primary_first)
    early = resolve(rig, flow, 9, 254, 253)
    rig.primary(*replies * (not primary_first))
    assert early | answers(rig, flow) == {9: b"\6" * 6, 254: VIRTUAL_MAC, 253: BACKUP_MAC}
    assert rig.secondary(*replies) == len(replies)


def test_gateway_resolves_to_address_in_last_announcement(flow: Flow) -> None:
    rig = Rig(to(flow, 254, b"\6" * 6).udp(b"DNS"))
    for mac in (VIRTUAL_MAC, BACKUP_MAC):
        announcement = to(flow, 254, mac).reverse().announcement()
        rig.input(announcement[:18] + MASTER_MAC + announcement[24:], to(flow, 254, MASTER_MAC).reverse().udp(b""))
        rig.start(rig.checkpoint())
        assert resolve(rig, flow, 254) == {254: mac}


def test_gateway_resolves_to_address_that_primary_vm_probes(flow: Flow) -> None:
    assert resolve(Rig(to(flow, 254, VIRTUAL_MAC).address_request()), flow, 254) == {254: VIRTUAL_MAC}


def test_probe_is_answered_only_for_next_hop_of_primary_vm(flow: Flow) -> None:
    rig = Rig(to(flow, 2, VIRTUAL_MAC).udp(b""))
    rig.secondary(to(flow, 254, VIRTUAL_MAC).address_request(), to(flow, 253, MASTER_MAC).address_request())
    assert answers(rig, flow) == {254: VIRTUAL_MAC}


def test_gateway_resolves_after_flood_of_other_addresses(flow: Flow) -> None:
    rig = Rig(limits=ComparatorLimits(flows=4))
    rig.input(*(to(flow, host, VIRTUAL_MAC).reverse().announcement() for host in range(254, 200, -1)))
    rig.primary(to(flow, 2, VIRTUAL_MAC).udp(b""))
    assert resolve(rig, flow, 254) == {254: VIRTUAL_MAC}


def test_missed_change_of_master_costs_one_checkpoint(flow: Flow) -> None:
    rig = Rig(to(flow, 254, MASTER_MAC).address_request())
    for expected in (0, 1, 1):
        rig.primary(to(flow, 2, BACKUP_MAC).udp(b""))
        assert rig.secondary(to(flow, 2, resolve(rig, flow, 254)[254]).udp(b"")) == expected
        rig.start(rig.checkpoint())


def test_gateways_requested_in_other_order_cost_one_checkpoint(flow: Flow) -> None:
    rig = Rig()
    for expected in (0, 2, 2):
        rig.primary(to(flow, 2, MASTER_MAC).udp(b""), to(flow, 3, BACKUP_MAC).udp(b""))
        macs = resolve(rig, flow, 253, 252)
        assert rig.secondary(to(flow, 3, macs[253]).udp(b""), to(flow, 2, macs[252]).udp(b"")) == expected
        rig.start(rig.checkpoint())


@pytest.mark.parametrize("first", [254, 2], ids=["name server", "gateway of another subnet"])
def test_second_address_of_router_costs_at_most_one_checkpoint(flow: Flow, first: int) -> None:
    """Such as the global and the link-local address of an IPv6 router."""
    rig, earlier = Rig(), to(flow, first, VIRTUAL_MAC).udp(b"")
    for _ in range(2):
        rig.start(rig.checkpoint())
        rig.primary(earlier)
        rig.secondary(earlier)
        found = resolve(rig, flow, 253)
        rig.primary(to(flow, 3, VIRTUAL_MAC).udp(b""))
    assert found | answers(rig, flow) == {253: VIRTUAL_MAC}


def test_request_for_absent_neighbour_costs_at_most_one_checkpoint(flow: Flow) -> None:
    rig = Rig()
    for _ in range(2):
        rig.start(rig.checkpoint())
        found = resolve(rig, flow, 7, 254)
        rig.primary(to(flow, 2, VIRTUAL_MAC).udp(b""))
    assert (found | answers(rig, flow)).get(254) == VIRTUAL_MAC


def test_gateway_resolves_to_multicast_address_of_firewall_cluster(flow: Flow) -> None:
    rig, mac = Rig(), bytes.fromhex("01005e0000fe")
    rig.input(to(flow, 254, mac).reverse().address_reply())
    assert resolve(rig, flow, 254) == {254: mac}


def test_link_local_gateway_resolves_to_address_in_router_advertisement() -> None:
    rig, router = Rig(), replace(V6, destination=b"\xfe\x80" + bytes(14))
    rig.input(to(router, 254, MASTER_MAC).reverse().ip(58, b"\x86" + bytes(15) + b"\1\1" + VIRTUAL_MAC))
    assert resolve(rig, router, 254) == {254: VIRTUAL_MAC}


def test_address_that_primary_vm_is_resolving_is_left_to_network(flow: Flow) -> None:
    rig = Rig(to(flow, 7, MASTER_MAC).udp(b""))
    rig.primary(to(flow, 7).address_request(), to(flow, 2, VIRTUAL_MAC).udp(b""))
    assert resolve(rig, flow, 7) == {}
    rig.input(to(flow, 7, BACKUP_MAC).reverse().address_reply())
    assert resolve(rig, flow, 7) == {7: BACKUP_MAC}


def test_gateway_is_not_inferred_from_other_link_broadcast_or_neighbour(flow: Flow) -> None:
    rig = Rig()
    rig.input(flow.reverse().address_request())
    other_family = replace(V6 if len(flow.source) == 4 else V4, tags=flow.tags)
    others = [other_family, replace(flow, tags=b"\x81\0\0\x09"), to(flow, 255), flow]
    rig.primary(*(each.udp(b"") for each in others))
    assert resolve(rig, flow, 254) == {}


def test_announcement_and_duplicate_address_detection_are_not_answered(flow: Flow) -> None:
    rig = Rig()
    rig.primary(flow.udp(b""))
    rig.secondary(flow.announcement(), flow.address_reply(), to(flow, 1).address_request())
    rig.secondary(replace(flow, source=bytes(len(flow.source))).address_request())
    rig.secondary(flow.address_request(), interface=1)
    assert rig.delivered() == []


# ---------------------------------------------------------------- link maintenance

MAINTENANCE = {
    **{f"probe, {name}": each.address_request() for name, each in FLOWS.items()},
    **{f"request, {name}": to(each, 7).address_request() for name, each in FLOWS.items()},
    "ARP conflict detection": replace(to(V4, 1), source=bytes(4)).arp(),
    "duplicate address detection": replace(to(V6, 1), source=bytes(16)).solicitation(),
    "router solicitation": V6.ip(58, b"\x85" + bytes(7)),
    **{f"IGMP {n}": replace(V4, extension=b"\x94\4\0\0").ip(2, bytes((n,)) + bytes(7)) for n in (17, 18, 22, 23, 34)},
    **{f"MLD {n}": replace(V6, extension=bytes(6)).ip(58, bytes((n,)) + bytes(23)) for n in (130, 131, 132, 143)},
    "LLDP": V4.ethernet(0x88CC, bytes(30)),
    "spanning tree": to(V4, 0, bytes.fromhex("0180c2000000")).ethernet(38, b"\x42\x42\3" + bytes(35)),
    "LACP": to(V4, 0, bytes.fromhex("0180c2000002")).ethernet(0x8809, bytes(110)),
    "CDP": to(V4, 0, bytes.fromhex("01000ccccccc")).ethernet(40, b"\xaa\xaa\3" + bytes(37)),
    "padded probe": V4.arp() + bytes(18),
    "probe with a priority tag": replace(V4, tags=b"\x81\0\xe0\0").arp(),
    "solicitation with a nonce": replace(V6, source=bytes(16)).ip(58, b"\x87" + bytes(7) + V6.source + b"\x0e\1nonce!"),
}
CLAIMS = {
    **{f"announcement, {name}": each.announcement() for name, each in FLOWS.items()},
    **{f"reply, {name}": each.address_reply() for name, each in FLOWS.items()},
    "router advertisement": V6.ip(58, b"\x86" + bytes(15)),
    "redirect": V6.ip(58, b"\x89" + bytes(39)),
    "802.1X": to(V4, 0, bytes.fromhex("0180c2000003")).ethernet(0x888E, bytes(4)),
    "VRRP": V4.ip(112, bytes(12)),
    "DHCP": replace(V4, ports=(68, 67)).udp(b"request"),
    "ICMPv6 in IPv4": V4.ip(58, b"\x85" + bytes(7)),
}


@pytest.mark.parametrize("name", MAINTENANCE)
def test_link_maintenance_delays_no_reply_and_overtakes_none(name: str) -> None:
    rig, frame, reply = Rig(limits=ComparatorLimits(flows=1)), MAINTENANCE[name], V4.udp(b"reply")
    assert rig.primary(frame, reply, frame, reply) == 1
    assert (rig.secondary(reply, reply), rig.divergence) == (4, None)


@pytest.mark.parametrize("name", CLAIMS)
def test_claim_of_address_is_compared(name: str) -> None:
    rig = Rig()
    assert rig.primary(CLAIMS[name]) == 0
    assert rig.secondary(CLAIMS[name]) == 1
