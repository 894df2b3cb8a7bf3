"""Regression limits for the benchmarks.

A goal is where a ratio should be, and missing it is only reported. A benchmark fails if it misses its goal and also
exceeds its limit here. A limit allows for the 15 % by which the rounds of one run differ. Lower it after an
improvement; a slower result is no reason to raise it.
"""

from __future__ import annotations

from typing import Final

# by the title of the row in docs/performance.md
LIMIT_BY_TITLE: Final = {
    "Provider: REGISTER": 0.41,
    "Provider: call to a phone": 0.64,
    "Provider: call to a carrier": 0.64,
    "Provider: call to a carrier, 300 CPS": 1.39,
    "Provider: topology hiding": 0.6,
    "Provider: rtpengine, 300 CPS": 1.48,
    "Trunk": 0.59,
    "Trunk, 500 CPS": 1.24,
    "Trunk on two nodes": 0.28,
    "Call with an SQL query": 0.61,
    "Call with an HTTP request": 0.48,
    "Call with a Redis GET": 1.0,
    "Call with a counter": 0.48,
    "Debian's script: REGISTER": 0.46,
    "Debian's script: call": 0.79,
    "Debian's script: rtpengine, 300 CPS": 1.6,
    "Default policy: call": 0.48,
    "Default policy: call, 500 CPS": 1.12,
    "Provider over TLS: REGISTER": 0.61,
    "Provider over TLS: call to a phone": 0.67,
    "Provider over TLS: reconnection storm": 0.99,
    "REGISTER refresh over TCP": 1.29,
    "REGISTER refresh over TLS": 0.87,
    "Call over TCP": 0.98,
    "Call over TLS": 1.13,
    "New TLS connection": 1.0,
    "TLS 1.2 session resumption": 1.17,
    "Without authentication: first registration": 1.3,
    "Without authentication: refresh": 1.01,
    "With a password from SQLite": 0.82,
    "With a password from MariaDB": 0.93,
    "Idle node in a cluster of two with dialog tracking": 0.68,
    "Kamailio 5.6": 1.17,
    "Signing": 1.02,
    "Verification": 1.01,
}


def regression_limit(title: str, goal: float) -> float:
    """Return the highest ratio at which a benchmark passes."""
    return max(goal, LIMIT_BY_TITLE.get(title, 0.0))
