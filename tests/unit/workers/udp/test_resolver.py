"""Tests for the DNS resolver on real sockets against a small DNS server, in one epoll loop."""

from __future__ import annotations

import os
import select
import socket
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pycares
import pytest
from pycares import Channel

from proxy.constants import TCP, UDP
from proxy.core.next_hop.dns_cache import DnsCache, DnsQuery, DnsResult, Naptr, Srv
from proxy.core.next_hop.locate import NextHopResult
from proxy.errors import ConfigError
from proxy.shm.script_records import SharedKeyValueStore
from tests.support.workers.child_fixtures import is_readable
from tests.support.workers.dns_server import DnsServer
from workers.udp.dns_store import MAX_STALE_S, LastKnownDnsResults
from workers.udp.resolver import (
    DnsResolver,
    WatchedFile,
    make_dns_result,
    parse_nameservers,
    read_hosts_file,
    read_search_list,
)

NO_FILE = "/dev/null"


class Clock:
    """Monotonic clock that a test can advance."""

    def __init__(self) -> None:
        self.ahead = 0.0

    def __call__(self) -> float:
        return time.monotonic() + self.ahead


class Loop:
    """A worker's loop around one resolver, with the DNS server in the same epoll."""

    def __init__(self, server: DnsServer, **settings: Any) -> None:
        self.server = server
        self.epoll = select.epoll()
        self.epoll.register(server.socket, select.EPOLLIN)
        self.watched: dict[int, tuple[bool, bool]] = {}
        self.has_wanted_to_write = False
        self.clock = Clock()
        self.results: list[NextHopResult] = []
        settings = {"timeout": 0.05, "tries": 1, "deadline": 30.0, "hosts_file": NO_FILE} | settings
        servers = settings.pop("named", [] if "servers_file" in settings else [server.address])
        self.resolver = DnsResolver(
            servers,
            on_socket=self.on_socket,
            clock=self.clock,
            random_float=lambda: 0.0,
            cache=DnsCache(negative_ttl=30, failure_ttl=2),
            **settings,
        )

    def on_socket(self, fd: int, readable: bool, writable: bool) -> None:
        events = select.EPOLLIN * readable | select.EPOLLOUT * writable
        if not events:
            self.epoll.unregister(fd)
            del self.watched[fd]
        elif fd in self.watched:
            self.epoll.modify(fd, events)
        else:
            self.epoll.register(fd, events)
        if events:
            self.watched[fd] = readable, writable
            self.has_wanted_to_write |= writable

    def tick(self) -> None:
        ready = self.epoll.poll(0.05)
        if not ready:
            self.resolver.process_timeouts()
        for fd, events in ready:
            if fd == self.server.socket.fileno():
                self.server.handle()
            else:
                self.resolver.process_ready_socket(fd, bool(events & ~select.EPOLLOUT), bool(events & select.EPOLLOUT))

    def run(self, count: int) -> list[NextHopResult]:
        deadline = time.monotonic() + 20
        while len(self.results) < count and time.monotonic() < deadline:
            self.tick()
        return self.results

    def resolve(self, host: bytes, port: int = 0, transport: bytes = b"") -> list[bytes]:
        """Run one lookup to completion and return its addresses in order."""
        self.results = []
        self.resolver.resolve(host, port, transport, self.results.append)
        (located,) = self.run(1)
        self.failure = located.failure_reason
        return [target.hostport for target in located.targets]

    def close(self) -> None:
        self.resolver.close()
        self.epoll.close()
        self.server.socket.close()


@pytest.fixture
def server() -> DnsServer:
    return DnsServer()


MakeLoop = Callable[..., Loop]


@pytest.fixture
def make_loop(server: DnsServer) -> Iterator[MakeLoop]:
    """Yield a factory for loops with custom settings, and close them afterwards."""
    loops: list[Loop] = []

    def make(**settings: Any) -> Loop:
        loops.append(Loop(server, **settings))
        return loops[-1]

    yield make
    for loop in loops:
        loop.close()


@pytest.fixture
def loop(make_loop: MakeLoop) -> Loop:
    return make_loop()


def test_naptr_and_srv_lead_to_addresses(loop, server):
    server.zone = {
        ("example.com", "NAPTR"): [
            '10 10 "s" "SIP+D2T" "" _sip._tcp.example.com.',
            '20 10 "s" "sip+d2u" "" _SIP._udp.Example.com.',
            '20 20 "s" "SIP+D2U" "" _sip._udp.later.example.',
            '30 1 "s" "SIP+D2U" "" _sip._udp.last.example.',
            '5 10 "s" "SIP+D2U" "!.*!sip:a@b!" _sip._udp.rewritten.example.',
        ],
        ("_sip._udp.example.com", "SRV"): ["20 1 5060 Backup.example.com.", "10 9 5070 main.example.com."],
        ("main.example.com", "A"): ["192.0.2.1", "192.0.2.2"],
        ("backup.example.com", "A"): ["192.0.2.3"],
    }
    resolved = loop.resolve(b"Example.com")
    assert sorted(resolved[:2]) == [b"192.0.2.1:5070", b"192.0.2.2:5070"]
    assert resolved[2:] == [b"192.0.2.3:5060"]
    assert server.queries[:2] == [("example.com", "NAPTR"), ("_sip._udp.example.com", "SRV")]
    assert (loop.resolver.query_count, loop.resolver.failure_count) == (4, 0)
    assert loop.resolver.outstanding_query_count == 0


def test_lookup_continues_past_cached_and_pending_names(make_loop, server):
    loop, names = make_loop(transports=(UDP, TCP)), ("known", "asked", "new")
    server.zone = {(f"{name}.example", "A"): [f"192.0.2.{n}"] for n, name in enumerate(names)}
    srv_records = [f"{n} 0 5060 {name}.example." for n, name in enumerate(names)]
    server.zone["_sip._tcp.example", "SRV"] = srv_records
    assert loop.resolve(b"known.example", 5060)
    server.ignored_names = {"asked.example", "new.example"}
    loop.resolver.resolve(b"asked.example", 5060, b"", lambda _: None)
    assert loop.resolve(b"example.") == [b"192.0.2.0:5060"]
    assert ("new.example", "A") in server.queries


def test_failover_to_next_nameserver_with_two_tries_each(server, make_loop):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.2", server.socket.getsockname()[1]))
        loop = make_loop(named=[server.address.replace(".1:", ".2:"), server.address], tries=2)
        server.ignored_names = {"h.example"}
        assert loop.resolve(b"h.example", 5060) == []
        while is_readable(server.socket):
            server.handle()
        assert (len(server.queries), bool(silent.recv(512, socket.MSG_DONTWAIT))) == (2, True)


def test_pending_query_is_not_resent_by_later_queries(server, make_loop):
    loop, server.ignored_names = make_loop(timeout=30.0), {"slow.example"}
    loop.resolver.resolve(b"slow.example", 5060, b"", lambda _: None)
    for name in (b"a.example", b"b.example"):
        loop.resolve(name, 5060)
    assert [name for name, _ in server.queries] == ["slow.example", "a.example", "b.example"]


def test_address_families_are_returned_in_configured_order(server, make_loop):
    server.zone = {("h.example", "A"): ["192.0.2.1"], ("h.example", "AAAA"): ["2001:db8::1"]}
    loop = make_loop(families=(6, 4))
    assert loop.resolve(b"h.example", 5061) == [b"[2001:db8::1]:5061", b"192.0.2.1:5061"]


def test_answers_are_cached_for_their_ttl(loop, server):
    server.zone = {("h.example", "A"): ["192.0.2.1"]}
    assert loop.resolve(b"h.example", 5060) == [b"192.0.2.1:5060"]
    loop.results = []
    loop.resolver.resolve(b"h.example", 5061, b"", loop.results.append)
    assert [t.hostport for t in loop.results[0].targets] == [b"192.0.2.1:5061"]
    assert len(server.queries) == 1
    loop.clock.ahead = 61.0
    loop.resolver.resolve(b"h.example", 5061, b"", loop.results.append)
    assert loop.resolver.query_count == 2
    loop.run(2)


def test_nonexistent_name_is_cached(loop, server):
    for _ in range(3):
        assert loop.resolve(b"nobody.example", 5060) == []
        assert loop.failure == "no such host"
    assert server.queries == [("nobody.example", "A")]
    assert loop.resolver.failure_count == 0


def test_negative_cache_expires_within_a_minute(loop, server):
    server.negative_ttl = 3_600
    assert loop.resolve(b"new.example", 5060) == []
    server.zone = {("new.example", "A"): ["192.0.2.1"]}
    loop.clock.ahead = 31.0
    assert loop.resolve(b"new.example", 5060) == [b"192.0.2.1:5060"]


def test_short_names_use_search_list(server, tmp_path, make_loop, monkeypatch):
    conf = tmp_path / "resolv.conf"
    conf.write_text(
        "domain old.example\n\nsearch Lan.example. no..name far.example last.example\n"
        "options ndots:2 ndots:x\noptions timeo:1\n# ndots:1\n"
    )
    host, port = server.address.split(":")
    settings = {"servers": [host], "udp_port": int(port)}
    monkeypatch.setattr("pycares.Channel", lambda **arguments: Channel(**(arguments | settings)))
    server.zone = {
        ("near", "A"): ["192.0.2.9"],
        ("third.last.example", "A"): ["192.0.2.10"],
        ("near.lan.example", "A"): ["192.0.2.1"],
        ("lost.far.example", "A"): ["192.0.2.7"],
        ("near.far.example", "A"): ["192.0.2.2"],
        ("gw.far.example", "A"): ["192.0.2.3"],
        ("gw.east.far.example", "A"): ["192.0.2.4"],
        ("gw.west", "A"): ["192.0.2.5"],
        ("gw.west.lan.example", "A"): ["192.0.2.6"],
        ("gw.far.west.lan.example", "A"): ["192.0.2.8"],
    }
    loop = make_loop(servers_file=str(conf))
    for name, host in ((b"near", 1), (b"GW", 3), (b"gw.east", 4), (b"gw.west", 5), (b"third", 10)):
        assert loop.resolve(name) == [b"192.0.2.%d:5060" % host]
    assert [loop.resolve(name) for name in (b"gw.", b"gw.far.west")] == [[], []]
    assert loop.resolve(b"none") == []
    assert loop.failure == "no such host"
    server.ignored_names = {"lost.lan.example"}
    assert (loop.resolve(b"lost"), loop.failure) == ([], "DNS timeout"), (
        "a timeout does not prove that the name does not exist"
    )
    replace(conf, "domain lan.example\n")
    loop.clock.ahead = 40.0
    assert (loop.resolve(b"gw"), loop.resolve(b"near")) == ([], [b"192.0.2.1:5060"])


@pytest.mark.parametrize("fault", ["servfail_names", "ignored_names"])
def test_failing_nameserver_gives_lookup_failure(loop, server, fault):
    setattr(server, fault, {"h.example"})
    assert loop.resolve(b"h.example", 5060) == []
    assert loop.failure == "DNS timeout"
    assert (loop.resolver.failure_count, loop.resolver.outstanding_query_count) == (1, 0)


def test_truncated_response_is_retried_over_tcp(make_loop, server):
    def wait_for(sock: socket.socket) -> None:
        while not is_readable(sock):
            loop.tick()

    loop = make_loop(timeout=20.0)
    server.zone, server.truncated_names = {("h.example", "A"): ["192.0.2.1"]}, {"h.example"}
    with socket.create_server(server.socket.getsockname()) as listener:
        loop.resolver.resolve(b"h.example", 5060, b"", loop.results.append)
        wait_for(listener)
        assert loop.has_wanted_to_write, "the query is sent as soon as the connection is established"
        with listener.accept()[0] as connection:
            wait_for(connection)
            response = server.build_response(connection.recv(4_096)[2:], by_tcp=True)
            connection.sendall(len(response).to_bytes(2, "big") + response)
            (located,) = loop.run(1)
    assert [target.host for target in located.targets] == [b"192.0.2.1"]


def cares_result(*records):
    """Return a c-ares result whose answer section has these (type, TTL, data) records."""
    answer = [
        pycares.DNSRecord("example", getattr(pycares, f"QUERY_TYPE_{kind}"), 1, ttl, data)
        for kind, ttl, data in records
    ]
    return pycares.DNSResult(answer, [], [])


def test_answer_ttl_is_minimum_of_record_ttls():
    for ttls, expected in (((70, 5, 60), 5), ((0, 9), 0)):
        result = cares_result(*(("A", ttl, pycares.ARecordData("192.0.2.1")) for ttl in ttls))
        assert make_dns_result("A", result, None).ttl == expected


def test_cname_limits_the_ttl_but_is_no_address():
    alias, host = ("CNAME", 5, pycares.CNAMERecordData("gw.example")), ("A", 70, pycares.ARecordData("192.0.2.1"))
    assert make_dns_result("A", cares_result(alias, host), None) == DnsResult((b"192.0.2.1",), 5)
    assert make_dns_result("A", cares_result(alias), None) == DnsResult(failed=False)


def test_all_fields_of_each_record_type_are_converted():
    hosts = cares_result(*(("A", 7, pycares.ARecordData(f"192.0.2.{n}")) for n in range(3)))
    assert make_dns_result("A", hosts, None).records == (b"192.0.2.0", b"192.0.2.1", b"192.0.2.2")
    assert make_dns_result("A", cares_result(), None) == DnsResult(failed=False)
    srv = cares_result(("SRV", 7, pycares.SRVRecordData(1, 2, 3, "Gw.Example.")))
    assert make_dns_result("SRV", srv, None) == DnsResult((Srv(1, 2, 3, b"gw.example"),), 7)
    naptr = pycares.NAPTRRecordData(1, 2, "s", "sip+d2t", "!a!B!", "_Sip.Example.")
    dns_answer = make_dns_result("NAPTR", cares_result(("NAPTR", 7, naptr)), None)
    assert dns_answer == DnsResult((Naptr(1, 2, b"S", b"SIP+D2T", b"!a!B!", b"_sip.example"),), 7)


def test_search_list_is_limited_and_invalid_options_are_ignored(tmp_path):
    conf, names = tmp_path / "resolv.conf", tuple(b"d%d" % n for n in range(17))
    assert read_search_list(str(conf)) == ((), 1)
    conf.write_bytes(b"options rotate ndots:x ndots:3\nsearch " + b" ".join(names))
    assert read_search_list(str(conf)) == (names[:16], 3)
    conf.write_bytes(b"search old.example\ndomain lan.example")
    assert read_search_list(str(conf)) == ((b"lan.example",), 1)


def test_addresses_get_transport_of_target(make_loop, server):
    loop, server.zone = make_loop(transports=(UDP, TCP)), {("h.example", "A"): ["192.0.2.1"]}
    loop.resolve(b"h.example", 5060, b"tcp")
    assert [target.transport for target in loop.results[0].targets] == [TCP]


def test_lookup_times_out_after_five_query_timeouts(server, make_loop):
    """A late response is cached and serves lookups that were started since."""
    loop = make_loop(timeout=30.0, deadline=None)
    server.zone = {("h.example", "A"): ["192.0.2.1"]}
    for loop.clock.ahead in (0.0, 140.0, 150.0):
        loop.resolver.process_timeouts()
        loop.resolver.resolve(b"h.example", 5060, b"", loop.results.append)
    assert [located.failure_reason for located in loop.results] == ["DNS timeout"] * 2
    while loop.resolver.outstanding_query_count:
        loop.tick()
    assert [len(located.targets) for located in loop.results] == [0, 0, 1]
    assert loop.resolve(b"h.example", 5060) == [b"192.0.2.1:5060"]
    assert (loop.resolver.query_count, loop.resolver.slow_query_count) == (1, 1)


def test_all_overdue_lookups_expire_together(make_loop):
    loop = make_loop(timeout=30.0)
    for name in (b"a.example", b"b.example"):
        loop.resolver.resolve(name, 5060, b"", loop.results.append)
    loop.clock.ahead = 30.0
    loop.resolver.process_timeouts()
    assert [located.failure_reason for located in loop.results] == ["DNS timeout"] * 2


def test_concurrent_lookups_of_one_name_share_a_query(loop, server):
    server.zone = {("h.example", "A"): ["192.0.2.1"]}
    for _ in range(50):
        loop.resolver.resolve(b"h.example", 5060, b"", loop.results.append)
        loop.resolver.resolve(b"H.example", 5070, b"", loop.results.append)
    loop.run(100)
    assert len(loop.results) == 100
    assert {target.hostport for located in loop.results for target in located.targets} == {
        b"192.0.2.1:5060",
        b"192.0.2.1:5070",
    }
    assert server.queries == [("h.example", "A")]


def test_outstanding_queries_are_limited(server, make_loop):
    loop = make_loop(outstanding=10)
    server.zone = {(f"h{n}.example", "A"): ["192.0.2.1"] for n in range(30)}
    for number in range(30):
        loop.resolver.resolve(b"h%d.example" % number, 5060, b"", loop.results.append)
    assert loop.resolver.outstanding_query_count == 10
    assert [located.failure_reason for located in loop.results] == ["too many pending DNS queries"] * 20
    assert loop.resolver.rejected_lookup_count == 20
    loop.run(30)
    assert sum(bool(located.targets) for located in loop.results) == 10


def test_cache_hits_succeed_when_query_limit_is_reached(server, make_loop):
    """Otherwise calls to a domain with dead nameservers would block all calls to carriers."""
    loop = make_loop(outstanding=1, timeout=30.0, families=(4, 6))
    server.zone, server.ignored_names = {("gw.example", "A"): ["192.0.2.1"]}, {"slow.example"}
    assert loop.resolve(b"gw.example", 5060)
    loop.resolver.resolve(b"slow.example", 5060, b"", lambda _: None)
    assert loop.resolve(b"gw.example", 5070) == [b"192.0.2.1:5070"]
    assert (loop.resolve(b"gw.example"), loop.failure) == ([], "too many pending DNS queries")
    assert (loop.resolver.rejected_lookup_count, loop.resolver.outstanding_query_count) == (1, 2)
    loop.clock.ahead = 31.0  # the negative AAAA entry has expired, the A record has not
    loop.resolver.resolve(b"gw.example", 5060, b"", loop.results.append)
    assert (loop.resolver.rejected_lookup_count, loop.resolver.outstanding_query_count) == (2, 2)


def test_literals_hosts_file_and_invalid_names_need_no_query(server, tmp_path, make_loop):
    hosts = tmp_path / "hosts"
    hosts.write_text("127.0.0.1 localhost\n192.0.2.9 SBC sbc.lan # ours\n2001:db8::9 sbc\n")
    loop = make_loop(hosts_file=str(hosts))
    for host, expected in (
        (b"192.0.2.1", [b"192.0.2.1:5060"]),
        (b"2001:db8::1", [b"[2001:db8::1]:5060"]),
        (b"localhost", [b"127.0.0.1:5060"]),
        (b"sbc", [b"192.0.2.9:5060", b"[2001:db8::9]:5060"]),
        (b"SBC.lan", [b"192.0.2.9:5060"]),
        (b"not a name", []),
        (b"hidden.onion", []),  # RFC 7686 §2
    ):
        resolved: list[NextHopResult] = []
        loop.resolver.resolve(host, 0, b"", resolved.append)
        assert [target.hostport for target in resolved[0].targets] == expected
    assert loop.watched == {}


def replace(file: Path, text: str) -> None:
    """Replace `file` atomically, as system tools do."""
    new = file.with_suffix(".new")
    new.write_text(text)
    new.rename(file)


def test_hosts_file_change_is_noticed(server, tmp_path, make_loop):
    hosts = tmp_path / "hosts"
    hosts.write_text("192.0.2.1 sbc\n")
    loop = make_loop(hosts_file=str(hosts))
    assert loop.resolve(b"sbc") == [b"192.0.2.1:5060"]
    replace(hosts, "192.0.2.2 sbc\n")
    loop.clock.ahead = 1.0
    assert loop.resolve(b"sbc") == [b"192.0.2.2:5060"]


def test_watched_file_is_checked_once_a_second_and_change_reported_once(tmp_path):
    file, seen = tmp_path / "hosts", []
    file.write_text("a")
    watched = WatchedFile(str(file))
    for now, text, at_s in ((5.0, "b", 1), (5.9, "c", 2), (6.0, "c", 2), (7.0, "c", 2), (8, "cc", 2)):
        file.write_text(text)
        os.utime(file, (at_s, at_s))
        seen.append(watched.has_changed(now))
    assert seen == [True, False, True, False, True]
    replace(file, "dd"), os.utime(file, (2, 2))
    assert watched.has_changed(9.0), "a different file with the same size and mtime"


def test_new_nameservers_are_noticed_and_get_pending_queries(server, tmp_path, make_loop, monkeypatch):
    conf = tmp_path / "resolv.conf"

    def channel(**options: Any) -> Any:
        """Return a channel for the test's file; pycares frees a custom path before c-ares opens it."""
        host, port = conf.read_text().split()[1].split(":") if conf.exists() else ("", "53")
        assert options["timeout"] == 20.0
        assert options.keys().isdisjoint({"lookups", "resolvconf_path"}), "c-ares would read freed memory"
        options |= {"servers": [host], "udp_port": int(port)}
        return Channel(**options)

    monkeypatch.setattr("pycares.Channel", channel)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as dead_server:
        dead_server.bind(("127.0.0.1", 0))
        conf.write_text(f"nameserver 127.0.0.1:{dead_server.getsockname()[1]}\n")
        loop = make_loop(servers_file=str(conf), timeout=20.0)
        server.zone = {("old.example", "A"): ["192.0.2.1"], ("new.example", "A"): ["192.0.2.2"]}
        loop.resolver.resolve(b"old.example", 5060, b"", loop.results.append)
        assert dead_server.recv(4_096)
        conf.unlink()
        loop.clock.ahead = 1.0
        loop.resolver.resolve(b"other.example", 5060, b"", lambda _: None)
        assert dead_server.recv(4_096), "a file that is briefly missing does not count as changed"
        replace(conf, f"nameserver {server.address}\n")
        loop.clock.ahead = 2.0
        loop.resolver.resolve(b"new.example", 5060, b"", loop.results.append)
        resolved = {located.targets[0].hostport for located in loop.run(2)}
    assert resolved == {b"192.0.2.1:5060", b"192.0.2.2:5060"}


def test_callback_may_start_another_lookup(loop, server):
    server.zone = {("a.example", "A"): ["192.0.2.1"], ("b.example", "A"): ["192.0.2.2"]}

    def first(located: NextHopResult) -> None:
        loop.results.append(located)
        loop.resolver.resolve(b"b.example", 5060, b"", loop.results.append)

    loop.resolver.resolve(b"a.example", 5060, b"", first)
    first_found, second_found = loop.run(2)
    assert first_found.targets[0].host == b"192.0.2.1"
    assert second_found.targets[0].host == b"192.0.2.2"


def test_close_fails_pending_lookups_and_releases_sockets(server, make_loop):
    loop = make_loop()
    for number in range(5):
        loop.resolver.resolve(b"h%d.example" % number, 5060, b"", loop.results.append)
    assert loop.watched
    loop.resolver.close()
    assert len(loop.results) == 5
    assert all(located.failure_reason for located in loop.results)
    assert (loop.watched, loop.resolver.outstanding_query_count) == ({}, 0)
    loop.resolver.resolve(b"h.example", 5060, b"", loop.results.append)
    assert [located.failure_reason != "" for located in loop.results] == [True] * 6, (
        "a lookup after close fails at once"
    )
    assert loop.resolver.rejected_lookup_count == 1


def test_callbacks_stay_in_the_callers_thread(loop, server):
    server.zone = {("h.example", "A"): ["192.0.2.1"]}
    threads: set[int] = set()
    loop.resolver.resolve(b"h.example", 5060, b"", lambda _: threads.add(threading.get_ident()))
    loop.resolver.resolve(b"gone.example", 5060, b"", loop.results.append)
    loop.run(1)
    while loop.resolver.outstanding_query_count:
        loop.tick()
    assert threads == {threading.get_ident()}


@pytest.mark.parametrize("junk", [b"x", b"\0" * 12, b"\xff" * 600, b"other id"])
def test_junk_datagram_is_ignored(server, junk, make_loop):
    loop = make_loop(tries=3)
    server.zone = {("h.example", "A"): ["192.0.2.1"]}
    loop.resolver.resolve(b"h.example", 5060, b"", loop.results.append)
    data, source = server.socket.recvfrom(4096, socket.MSG_PEEK)
    if junk == b"other id":
        junk = bytes([data[0] ^ 1]) + data[1:]
    server.socket.sendto(junk, source)
    (located,) = loop.run(1)
    assert [target.host for target in located.targets] == [b"192.0.2.1"]


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        ((), ([], 53)),
        (("192.0.2.53",), (["192.0.2.53"], 53)),
        (("192.0.2.53:5353", "[2001:db8::53]:5353"), (["192.0.2.53", "2001:db8::53"], 5353)),
        (("2001:db8::53", "[2001:db8::54]"), (["2001:db8::53", "2001:db8::54"], 53)),
        (("192.0.2.53:65535",), (["192.0.2.53"], 65535)),
    ],
)
def test_nameservers_are_parsed(texts, expected):
    assert parse_nameservers(texts) == expected


@pytest.mark.parametrize(
    "texts",
    [
        ("dns.example.com",),
        ("192.0.2.53:x",),
        ("192.0.2.53:99999",),
        ("ü",),
        ("192.0.2.53:\u0665\u0663",),
        ("192.0.2.1", "192.0.2.2:5353"),
    ],
)
def test_invalid_nameservers_are_rejected(texts):
    with pytest.raises(ConfigError):
        parse_nameservers(texts)


def test_each_bad_nameserver_is_named():
    with pytest.raises(ConfigError, match=r"(?s)'one'.*'other'"):
        parse_nameservers(["one", "192.0.2.53", "other"])


def test_missing_hosts_file_gives_no_names(tmp_path):
    assert read_hosts_file(str(tmp_path / "none")) == {}


@pytest.mark.parametrize("outage", ["servfail_names", "ignored_names"])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_last_known_addresses_are_used_during_an_outage(make_loop, server, tmp_path, outage, is_restarted):
    warnings = []
    last_known = LastKnownDnsResults(SharedKeyValueStore.create(str(tmp_path / "dns.table"), 16), lambda: 0)
    settings = {"timeout": 60.0, "last_known": last_known, "on_stale_result": warnings.append}
    loop = make_loop(**settings)
    server.zone = {
        ("_sip._udp.carrier.test", "SRV"): ["0 0 5070 a.carrier.test."],
        ("a.carrier.test", "A"): ["192.0.2.1"],
    }
    assert loop.resolve(b"carrier.test") == [b"192.0.2.1:5070"]
    getattr(server, outage).update(name for name, _ in server.queries)
    if is_restarted:
        loop = make_loop(**settings)
    loop.clock.ahead += 100
    assert loop.resolve(b"carrier.test") == [b"192.0.2.1:5070"]
    loop.clock.ahead += 86_400
    loop.resolver.resolve(b"carrier.test", 0, b"", loop.results.append)
    assert loop.results[1].targets == loop.results[0].targets, "no call waits while the outage is known"
    assert [query.record_type for query in warnings] == ["SRV", "A"]
    getattr(server, outage).clear()
    server.zone["a.carrier.test", "A"] = ["192.0.2.2"]
    loop.resolve(b"other.test", 5060)  # reopens the channel, which sends the open queries again
    while loop.resolver.outstanding_query_count:
        loop.tick()
    assert loop.resolve(b"carrier.test") == [b"192.0.2.2:5070"]


def test_last_known_results_outlast_older_ones_and_expire(tmp_path):
    now_ms = 0
    last_known = LastKnownDnsResults(SharedKeyValueStore.create(str(tmp_path / "dns.table"), 16), lambda: now_ms)
    query, result = DnsQuery(b"carrier.test", "NAPTR"), DnsResult((Naptr(1, 2, b"S", b"SIP+D2U", b"", b"a.test"),))
    for now_ms in range(40):
        last_known.store(DnsQuery(b"%d.test" % now_ms, "A"), DnsResult())
    last_known.store(query, result)
    now_ms += 1_000 * MAX_STALE_S - 1
    assert last_known.load(query) == result
    now_ms += 1
    assert last_known.load(query) is None
