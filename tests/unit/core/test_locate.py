"""Tests for RFC 3263 server location without a network: DNS queries and result order."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.constants import TCP, TLS, UDP, WS
from proxy.core.next_hop.dns_cache import DnsCache, DnsQuery, DnsResult, Naptr, Srv
from proxy.core.next_hop.locate import (
    NextHop,
    NextHopResult,
    address_if_ip_literal,
    build_next_hop_addresses_without_dns,
    copy_uri_with_default_transport,
    hop_address_if_ip_literal,
    locate_sip_server,
    next_hop,
    order_srv_records,
)
from proxy.errors import NextHopUnreachable
from proxy.sip.uri import parse_uri

FAILED = DnsResult(failed=True)
HOPS = [NextHop(*at) for at in ((b"a", 1, b""), (b"b", 1, b""), (b"a", 2, b""), (b"a", 1, b"tls"))]
Zone = dict[tuple[bytes, str], DnsResult]


def first() -> float:
    return 0.0


def test_next_hops_are_equal_only_if_all_fields_are():
    assert len(set(HOPS)) == len(HOPS)
    assert [[hop == other for hop in HOPS].count(True) for other in HOPS] == [1] * len(HOPS)


@pytest.mark.parametrize(("transport_param", "port"), [(b"", 5060), (b"udp", 5060), (b"tcp", 5060), (b"tls", 5061)])
def test_default_port_per_transport(transport_param, port):
    assert hop_address_if_ip_literal(NextHop(b"192.0.2.7", 0, transport_param)).port == port
    address = hop_address_if_ip_literal(NextHop(b"192.0.2.7", 7, transport_param))
    assert (address.port, address.tls_server_name) == (7, b"192.0.2.7" if transport_param == b"tls" else b"")


def test_longest_name_is_normalised_for_query_and_certificate():
    name = b".".join([b"x" * 63] * 4)[:253]
    located, _ = search(NextHop(name.upper() + b".", 1, b"tls"), {(name, "A"): address_result(b"192.0.2.7")})
    assert [target.tls_server_name for target in located.targets] == [name]


def test_zero_ttl_result_does_not_evict_cache_entry():
    cache, dns_query = DnsCache(capacity=1), DnsQuery(b"a", "A")
    cache.put(dns_query, address_result(b"192.0.2.7"), 0)
    cache.put(DnsQuery(b"b", "A"), DnsResult((b"192.0.2.8",), 0), 0)
    assert cache.get(dns_query, 0) == address_result(b"192.0.2.7")


def search(hop: NextHop, zone: Zone, **settings: Any) -> tuple[NextHopResult, list[DnsQuery]]:
    """Resolve `hop` against a fake zone; return the result and all queries in order."""
    dns_queries: list[DnsQuery] = []
    steps = locate_sip_server(hop, settings.pop("uniform", first), **settings)
    try:
        queries = next(steps)
        while True:
            dns_queries.extend(queries)
            queries = steps.send(tuple(zone.get(query, DnsResult()) for query in queries))
    except StopIteration as end:
        return end.value, dns_queries


def hostports(located: NextHopResult) -> list[bytes]:
    return [target.hostport for target in located.targets]


def address_result(*addresses: bytes) -> DnsResult:
    return DnsResult(addresses, 60)


@pytest.mark.parametrize(
    ("uri", "hop"),
    [
        (b"sip:bob@example.com", NextHop(b"example.com", 0, b"")),
        (b"sip:bob@Example.com:5070", NextHop(b"example.com", 5070, b"")),
        (b"sip:example.com;transport=UDP", NextHop(b"example.com", 0, b"udp")),
        (b"sip:bob@example.com;maddr=192.0.2.9", NextHop(b"192.0.2.9", 0, b"")),
        (b"sip:[2001:db8::1]:5080;lr", NextHop(b"2001:db8::1", 5080, b"")),
    ],
)
def test_next_hop_is_derived_from_uri(uri, hop):
    assert next_hop(parse_uri(uri), (b"udp",)) == hop


def test_uri_without_transport_gets_default_transport():
    served = (b"udp", b"tcp", b"tls", b"wss")
    for uri, transport in (
        (b"sip:h", b"tcp"),
        (b"sip:h;transport=udp", b"udp"),
        (b"sips:h", b"tls"),
        (b"sips:h;transport=ws", b"wss"),
        (b"sips:h;transport=wss", b"wss"),
    ):
        assert next_hop(copy_uri_with_default_transport(parse_uri(uri), b"tcp"), served).transport == transport


@pytest.mark.parametrize(
    ("uri", "served"),
    [
        (b"sips:bob@example.com", b"udp"),
        (b"sips:bob@example.com;transport=udp", b"tls"),
        (b"sip:example.com;transport=tcp", b"udp"),
        (b"tel:+431234", b"udp"),
        (b"urn:service:sos", b"udp"),
    ],
)
def test_unsupported_transport_raises_locate_error(uri, served):
    with pytest.raises(NextHopUnreachable):
        next_hop(parse_uri(uri), (served,))


@pytest.mark.parametrize(
    ("host", "port", "hostport"),
    [
        (b"192.0.2.1", 0, b"192.0.2.1:5060"),
        (b"192.0.2.1", 5080, b"192.0.2.1:5080"),
        (b"2001:db8::1", 0, b"[2001:db8::1]:5060"),
    ],
)
def test_ip_literal_needs_no_dns_query(host, port, hostport):
    located, dns_queries = search(NextHop(host, port, b""), {})
    assert (hostports(located), dns_queries) == ([hostport], [])
    address = address_if_ip_literal(host, port)
    assert address is not None
    assert address.hostport == hostport


@pytest.mark.parametrize(
    "host",
    [
        b"224.0.1.75",
        b"255.255.255.255",
        b"0.0.0.0",
        b"ff02::1",
        b"::",
        b"127.1",
        b"2130706433",
        b"192.0.2.256",
        b"example.7",
    ],
)
def test_non_unicast_address_is_neither_used_nor_resolved(host):
    assert address_if_ip_literal(host, 0) is None
    located, dns_queries = search(NextHop(host, 5060, b""), {})
    assert (located, dns_queries) == (NextHopResult((), "not a host name"), [])


def test_explicit_port_skips_naptr_and_srv():
    nobody = b"224.0.1.75"
    zone = {(b"7.example.com", "A"): address_result(nobody, b"192.0.2.1", b"192.0.2.2", b"192.0.2.1")}
    located, dns_queries = search(NextHop(b"7.Example.COM.", 5070, b""), zone, ip_versions=(4,))
    assert hostports(located) == [b"192.0.2.1:5070", b"192.0.2.2:5070"]
    assert dns_queries == [DnsQuery(b"7.example.com", "A")]


def test_without_naptr_and_srv_address_records_are_used_with_5060():
    zone = {
        (b"example.com", "A"): address_result(b"192.0.2.1"),
        (b"example.com", "AAAA"): address_result(b"2001:db8::1"),
    }
    located, dns_queries = search(NextHop(b"example.com", 0, b""), zone)
    assert hostports(located) == [b"192.0.2.1:5060", b"[2001:db8::1]:5060"]
    assert [query.record_type for query in dns_queries] == ["NAPTR", "SRV", "A", "AAAA"]
    located, dns_queries = search(NextHop(b"example.com", 0, b""), zone, ip_versions=(6, 4))
    assert hostports(located) == [b"[2001:db8::1]:5060", b"192.0.2.1:5060"]


def test_a_transport_skips_naptr():
    zone = {(b"example.com", "A"): address_result(b"192.0.2.1")}
    _, dns_queries = search(NextHop(b"example.com", 0, b"udp"), zone, ip_versions=(4,))
    assert dns_queries == [DnsQuery(b"_sip._udp.example.com", "SRV"), DnsQuery(b"example.com", "A")]
    by_tls, _ = search(NextHop(b"example.com", 0, b"tls"), zone, ip_versions=(4,))
    assert hostports(by_tls) == [b"192.0.2.1:5061"]


NAPTRS: tuple[Naptr, ...] = (
    Naptr(10, 10, b"S", b"SIPS+D2T", b"", b"_sips._tcp.example.com"),
    Naptr(20, 20, b"S", b"SIP+D2U", b"", b"second.example.com"),
    Naptr(20, 10, b"S", b"SIP+D2U", b"", b"first.example.com"),
    Naptr(30, 5, b"S", b"SIP+D2U", b"", b"third.example.com"),
    Naptr(1, 1, b"A", b"SIP+D2U", b"", b"host.example.com"),
    Naptr(1, 1, b"S", b"SIP+D2U", b"", b"bad name"),
    Naptr(1, 1, b"S", b"SIP+D2U", b"!x!y!", b"odd.example.com"),
)


def test_naptr_selects_srv_name():
    zone: Zone = {
        (b"example.com", "NAPTR"): DnsResult(NAPTRS, 60),
        (b"first.example.com", "SRV"): DnsResult((Srv(0, 0, 5090, b"a.example.net"),), 60),
        (b"a.example.net", "A"): address_result(b"192.0.2.7"),
    }
    located, dns_queries = search(NextHop(b"example.com", 0, b""), zone, ip_versions=(4,))
    assert hostports(located) == [b"192.0.2.7:5090"]
    assert dns_queries[1] == DnsQuery(b"first.example.com", "SRV")


@pytest.mark.parametrize("result", [FAILED, DnsResult(NAPTRS[:1], 60)])
def test_unusable_naptr_falls_back_to_srv(result):
    zone = {(b"example.com", "NAPTR"): result, (b"example.com", "A"): address_result(b"192.0.2.1")}
    located, dns_queries = search(NextHop(b"example.com", 0, b""), zone, transports=(UDP, TCP, WS))
    assert [target.transport for target in located.targets] == [UDP]
    services = [query.name for query in dns_queries if query.record_type == "SRV"]
    assert services == [b"_sip._udp.example.com", b"_sip._tcp.example.com"]


def test_domain_that_declines_udp_is_reached_over_tcp():
    zone: Zone = {
        (b"_sip._udp.example.com", "SRV"): DnsResult((Srv(0, 0, 0, b""),), 60),
        (b"example.com", "A"): address_result(b"192.0.2.1"),
    }
    hop = NextHop(b"example.com", 0, b"")
    declined = NextHopResult((), "the domain offers no SIP over UDP")
    silent = NextHopResult((), "DNS timeout")
    declining_srv = zone[b"_sip._udp.example.com", "SRV"]
    for by_tcp, located in ((DnsResult(), declined), (declining_srv, declined), (FAILED, silent)):
        zone[b"_sip._tcp.example.com", "SRV"] = by_tcp
        assert search(hop, zone, transports=(UDP, TCP))[0] == located
    zone[b"_sip._tcp.example.com", "SRV"] = DnsResult((Srv(0, 0, 5070, b"example.com"),), 60)
    (target,) = search(hop, zone, transports=(UDP, TCP))[0].targets
    assert target.hostport_with_uri_params == b"192.0.2.1:5070;transport=tcp"


def test_srv_failover_order_with_ports():
    zone: Zone = {
        (b"_sip._udp.example.com", "SRV"): DnsResult(
            (
                Srv(20, 0, 5060, b"backup.example.com"),
                Srv(10, 0, 5061, b"gone.example.com"),
                Srv(10, 0, 5062, b"main.example.com"),
            ),
            60,
        ),
        (b"main.example.com", "A"): address_result(b"192.0.2.1"),
        (b"backup.example.com", "A"): address_result(b"192.0.2.2", b"192.0.2.1", b"not an address"),
    }
    located, _ = search(NextHop(b"example.com", 0, b"udp"), zone)
    assert hostports(located) == [b"192.0.2.1:5062", b"192.0.2.2:5060", b"192.0.2.1:5060"]


@pytest.mark.parametrize(
    ("hop", "zone", "reason"),
    [
        (NextHop(b"example.com", 5060, b""), {}, "no such host"),
        (NextHop(b"example.com", 5060, b""), {(b"example.com", "A"): FAILED}, "DNS timeout"),
        (
            NextHop(b"example.com", 0, b"udp"),
            {(b"_sip._udp.example.com", "SRV"): FAILED, (b"example.com", "A"): address_result(b"192.0.2.1")},
            "DNS timeout",
        ),
        (
            NextHop(b"example.com", 0, b"udp"),
            {
                (b"_sip._udp.example.com", "SRV"): DnsResult((Srv(0, 0, 0, b"example.com"), Srv(0, 0, 5060, b"")), 60),
                (b"example.com", "A"): address_result(b"192.0.2.1"),
            },
            "offers no SIP over UDP",
        ),
        (NextHop(b"", 0, b""), {}, "not a host name"),
        (NextHop(b"a..b", 0, b""), {}, "not a host name"),
        (NextHop(b"x" * 64, 0, b""), {}, "not a host name"),
        (NextHop(b"a." * 130, 0, b""), {}, "not a host name"),
        (NextHop(b"a'; drop table--", 0, b""), {}, "not a host name"),
        (NextHop(b"a\x00b.example.com", 0, b""), {}, "not a host name"),
    ],
)
def test_resolution_failure_reasons(hop, zone, reason):
    located, _ = search(hop, zone)
    assert located.targets == ()
    assert reason in located.failure_reason


def test_huge_dns_results_are_truncated():
    records = tuple(Srv(i, 0, 6000 + i, b"h%d.example.com" % i) for i in reversed(range(200)))
    zone: Zone = {(b"_sip._udp.example.com", "SRV"): DnsResult(records, 60)}
    for record in records:
        zone[(record.target, "A")] = address_result(*(b"10.0.%d.%d" % (record.priority, i) for i in range(200)))
    located, dns_queries = search(NextHop(b"example.com", 0, b"udp"), zone, ip_versions=(4,))
    assert [target.port for target in located.targets] == [6000] * 8 + [6001] * 8
    assert len({*located.targets, *located.spare_targets}) == 64
    assert [query.name for query in dns_queries[1:]] == [b"h%d.example.com" % i for i in range(8)]


def test_srv_weights_determine_traffic_shares():
    records = [Srv(0, 60, 1, b"a"), Srv(0, 30, 1, b"b"), Srv(0, 10, 1, b"c"), Srv(0, 0, 1, b"z")]
    marks = [(number + 0.5) / 1_010 for number in range(1_010)]  # RFC 2782: 0 to their sum, inclusive
    firsts = Counter(order_srv_records(records, lambda mark=mark: mark)[0].target for mark in marks)
    assert firsts == {b"a": 600, b"b": 300, b"c": 100, b"z": 10}


RECORDS = st.lists(
    st.builds(Srv, st.sampled_from([0, 1, 15, 16, 100]), st.integers(0, 65535), st.just(1), st.binary(max_size=3)),
    max_size=8,
)


@given(RECORDS, st.lists(st.floats(0, 1, exclude_max=True), min_size=8, max_size=8))
def test_srv_order_is_permutation_sorted_by_priority(records, draws):
    marks = iter(draws)
    ordered = order_srv_records(records, lambda: next(marks))
    assert sorted(ordered) == sorted(records)
    assert [r.priority for r in ordered] == sorted(r.priority for r in records)


@pytest.mark.parametrize(
    ("result", "seconds"),
    [
        (address_result(b"192.0.2.1"), 60),
        (DnsResult((b"192.0.2.1",), 9_999), 300),
        (DnsResult((b"192.0.2.1",), 0), 0),
        (DnsResult(), 30),
        (FAILED, 2),
    ],
)
def test_cache_keeps_results_for_their_ttl(result, seconds):
    cache = DnsCache(max_ttl=300)
    query = DnsQuery(b"example.com", "A")
    cache.put(query, address_result(b"192.0.2.9"), 999.0)  # an older result, replaced below
    cache.put(query, result, 1_000.0)
    if seconds:
        assert cache.get(query, 1_000.0 + seconds - 0.01) == result
    assert cache.get(query, 1_000.0 + seconds) is None


def test_cache_size_is_limited():
    cache = DnsCache(capacity=3)
    for number in range(10):
        cache.put(DnsQuery(b"h%d" % number, "A"), address_result(b"192.0.2.1"), 0.0)
    assert len(cache) == 3
    assert cache.get(DnsQuery(b"h6", "A"), 1.0) is None
    assert cache.get(DnsQuery(b"h7", "A"), 1.0) is not None
    cache.put(DnsQuery(b"h7", "A"), DnsResult(), 1.0)
    assert cache.get(DnsQuery(b"h7", "A"), 2.0) == DnsResult()
    assert len(cache) == 3
    disabled = DnsCache(capacity=0)
    disabled.put(DnsQuery(b"h", "A"), address_result(b"192.0.2.1"), 0.0)
    assert len(disabled) == 0


def test_naptr_chooses_among_supported_transports():
    naptr = DnsResult(
        (
            Naptr(1, 1, b"S", b"SIPS+D2T", b"", b"_sips._tcp.example.com"),
            Naptr(2, 1, b"S", b"SIP+D2T", b"", b"_sip._tcp.example.com"),
        ),
        60,
    )
    zone = {
        DnsQuery(b"example.com", "NAPTR"): naptr,
        DnsQuery(b"_sips._tcp.example.com", "SRV"): DnsResult((Srv(1, 1, 5061, b"a.test"),), 60),
        DnsQuery(b"_sip._tcp.example.com", "SRV"): DnsResult((Srv(1, 1, 5060, b"a.test"),), 60),
        DnsQuery(b"a.test", "A"): address_result(b"192.0.2.1"),
    }
    hop = NextHop(b"example.com", 0, b"")
    by_tls, _ = search(hop, zone, ip_versions=(4,), transports=(UDP, TCP, TLS))
    assert [(target.transport, target.port, target.tls_server_name) for target in by_tls.targets] == [
        (TLS, 5061, b"example.com")
    ]
    by_tcp, _ = search(hop, zone, ip_versions=(4,), transports=(UDP, TCP))
    assert [(target.transport, target.port, target.tls_server_name) for target in by_tcp.targets] == [(TCP, 5060, b"")]


def test_statically_listed_host_uses_requested_transport():
    (address,) = build_next_hop_addresses_without_dns(NextHop(b"trunk.test", 0, b"tls"), [b"192.0.2.7", b"no address"])
    assert address.hostport_with_uri_params == b"192.0.2.7:5061;transport=tls"
    assert address.tls_server_name == b"trunk.test"
    assert (
        build_next_hop_addresses_without_dns(NextHop(b"trunk.test", 7, b""), [b"192.0.2.7"])[0].hostport_with_uri_params
        == b"192.0.2.7:7"
    )
