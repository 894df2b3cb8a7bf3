"""A small DNS server on a real socket."""

from __future__ import annotations

import socket

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset

from loadtests.machine.ports import find_free_port


class DnsServer:
    """A DNS server that responds from `zone`.

    It ignores queries for `ignored_names`, returns SERVFAIL for `servfail_names`, and sets the
    truncation flag over UDP for `truncated_names`.
    """

    def __init__(self) -> None:
        self.socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.bind(("127.0.0.1", find_free_port()))
        self.address = f"127.0.0.1:{self.socket.getsockname()[1]}"
        self.zone: dict[tuple[str, str], list[str]] = {}
        self.ignored_names: set[str] = set()
        self.servfail_names: set[str] = set()
        self.truncated_names: set[str] = set()
        self.ttl = 60
        self.negative_ttl = 0
        self.queries: list[tuple[str, str]] = []

    def handle(self) -> None:
        data, source = self.socket.recvfrom(4096)
        if response := self.build_response(data):
            self.socket.sendto(response, source)

    def build_response(self, data: bytes, by_tcp: bool = False) -> bytes:
        query = dns.message.from_wire(data)
        name = query.question[0].name.to_text(omit_final_dot=True).lower()
        kind = dns.rdatatype.to_text(query.question[0].rdtype)
        self.queries.append((name, kind))
        if name in self.ignored_names:
            return b""
        response = dns.message.make_response(query)
        response.flags |= dns.flags.RA
        records = self.zone.get((name, kind))
        if name in self.truncated_names and not by_tcp:
            response.flags |= dns.flags.TC
        elif name in self.servfail_names:
            response.set_rcode(dns.rcode.SERVFAIL)
        elif records:
            response.answer.append(dns.rrset.from_text(name + ".", self.ttl, "IN", kind, *records))
        elif not any(zone_name == name for zone_name, _ in self.zone):
            response.set_rcode(dns.rcode.NXDOMAIN)
            soa = f"ns.example. me.example. 1 1 1 1 {self.negative_ttl}"
            authority = dns.rrset.from_text("example.", self.negative_ttl, "IN", "SOA", soa)
            response.authority += [authority] if self.negative_ttl else []
        return response.to_wire()
