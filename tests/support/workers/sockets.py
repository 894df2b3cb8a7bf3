"""Free ports, sample datagrams and descriptor checks for tests of the supervisor's sockets."""

from __future__ import annotations

import os
import socket


def is_open(fd: int) -> bool:
    return os.path.exists(f"/proc/self/fd/{fd}")


def free_port(host: str = "127.0.0.1") -> int:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.bind((host, 0))
        return int(probe.getsockname()[1])


def message_with(call_id: str, name: str = "Call-ID: ", before: int = 0) -> bytes:
    via = "Via: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK" + "a" * before
    rest = "CSeq: 1 INVITE\r\nUser-Agent: a telephone\r\nMax-Forwards: 70\r\nContent-Length: 0"
    return f"INVITE sip:a@b SIP/2.0\r\n{via}\r\n{name}{call_id}\r\n{rest}\r\n\r\n".encode()
