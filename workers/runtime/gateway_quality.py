"""Call totals per gateway and hour, from which ASR, ACD, PDD and the cost follow.

Each node writes one record per gateway into the replicated table of gateway states. So the totals survive a restart,
every node has those of its peers, and no two nodes count in the same record.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

import orjson

from proxy.cluster.gateway_states import RECORD_KIND_HOURLY_TOTALS, GatewayStateStore
from workers.runtime.metric_samples import DAY_S, HOUR_S

# A key is one of the names below, or a failure's status code.
CallTotals = Counter[str]
ATTEMPTS: Final = "n"
ANSWERED: Final = "ok"
RANG: Final = "rang"  # attempts that rang or were answered
PDD_MS: Final = "pdd"  # their total post-dial delay
ENDED: Final = "ended"  # answered calls that have ended
DURATION_MS: Final = "ms"  # their total duration
COST: Final = "cost"  # their total cost, in millionths of the currency unit
HourlyTotals = dict[int, CallTotals]  # by the Unix time at which the hour begins


def hour_of(now: int) -> int:
    """Return the Unix time at which the hour of `now` begins."""
    return now - now % HOUR_S


def encode_hours(hours: HourlyTotals) -> bytes:
    """Return the payload of a record."""
    return orjson.dumps(list(hours.items()))


def decode_hours(payload: bytes, now: int) -> HourlyTotals:
    """Return the hours of a record that began within the last day; none if the record is malformed."""
    try:
        return {
            int(hour): Counter({name: int(count) for name, count in totals.items()})
            for hour, totals in orjson.loads(payload)
            if now - DAY_S < hour <= now + HOUR_S
        }
    except (AttributeError, TypeError, ValueError):
        return {}


def read_cluster_totals(store: GatewayStateStore, now: int) -> dict[bytes, HourlyTotals]:
    """Return the sums over all nodes, by gateway."""
    by_gateway: dict[bytes, HourlyTotals] = {}
    for record in store.iter_states_of_type(RECORD_KIND_HOURLY_TOTALS):
        for hour, totals in decode_hours(record.payload, now).items():
            by_gateway.setdefault(record.gateway_or_node_key[-1], {}).setdefault(hour, Counter()).update(totals)
    return by_gateway
