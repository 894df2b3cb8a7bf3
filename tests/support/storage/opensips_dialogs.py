"""A row of the `dialog` table as OpenSIPS writes it."""

from __future__ import annotations

import time


def opensips_row(number: int, port: int, **more: object) -> dict[str, object]:
    now, phone, sock = int(time.time()), "@127.0.0.1:5499", f"udp:127.0.0.1:{port}"
    row: dict[str, object] = {"dlg_id": (77 << 32) + number, "callid": f"theirs-{number}"}
    row |= {"from_uri": "sip:alice@example.com", "from_tag": f"c{number}"}
    row |= {"to_uri": "sip:bob@example.com", "to_tag": "b"}
    row |= {"caller_cseq": "0", "caller_ping_cseq": 0, "caller_route_set": None}
    row |= {"callee_cseq": "3", "callee_ping_cseq": 7, "callee_route_set": None}
    row |= {"caller_contact": f"sip:alice{phone}", "caller_sock": sock}
    row |= {"callee_contact": f"sip:bob{phone}", "callee_sock": sock}
    row |= {"state": 4, "start_time": now - 60, "timeout": now + 3_600, "flags": 1 << 3 | 1 << 6}
    row |= {"vars": b"account#4711|odd\\|name#a\\#b|", "profiles": "caller#alice|all/b#|unknown#x|"}
    return row | more
