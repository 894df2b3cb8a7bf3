"""A small DNS server on a real socket."""

from __future__ import annotations

import socket

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset

from loadtests.machine.ports import free_port


class DnsServer:
    """DNS server that answers from `zone`.

    It ignores names in `silent`, returns SERVFAIL for names in `broken`, and sets the truncation
    flag over UDP for names in `long`.
    """

    def __init__(self) -> None:
        self.socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.bind(("127.0.0.1", free_port()))
        self.address = f"127.0.0.1:{self.socket.getsockname()[1]}"
        self.zone: dict[tuple[str, str], list[str]] = {}
        self.silent: set[str] = set()
        self.broken: set[str] = set()
        self.long: set[str] = set()
        self.ttl = 60
        self.negative_ttl = 0
        self.asked: list[tuple[str, str]] = []

    def handle(self) -> None:
        data, source = self.socket.recvfrom(4096)
        if answer := self.answer(data):
            self.socket.sendto(answer, source)

    def answer(self, data: bytes, by_tcp: bool = False) -> bytes:
        query = dns.message.from_wire(data)
        name = query.question[0].name.to_text(omit_final_dot=True).lower()
        kind = dns.rdatatype.to_text(query.question[0].rdtype)
        self.asked.append((name, kind))
        if name in self.silent:
            return b""
        answer = dns.message.make_response(query)
        answer.flags |= dns.flags.RA
        records = self.zone.get((name, kind))
        if name in self.long and not by_tcp:
            answer.flags |= dns.flags.TC
        elif name in self.broken:
            answer.set_rcode(dns.rcode.SERVFAIL)
        elif records:
            answer.answer.append(dns.rrset.from_text(name + ".", self.ttl, "IN", kind, *records))
        elif not any(known == name for known, _ in self.zone):
            answer.set_rcode(dns.rcode.NXDOMAIN)
            soa = f"ns.example. me.example. 1 1 1 1 {self.negative_ttl}"
            authority = dns.rrset.from_text("example.", self.negative_ttl, "IN", "SOA", soa)
            answer.authority += [authority] if self.negative_ttl else []
        return answer.to_wire()
