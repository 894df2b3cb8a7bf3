"""Looks up the sender of a request in Kamailio's `trusted` table."""

from __future__ import annotations

import re
from typing import Any, Final

from proxy.features.auth.address_groups import AddressRow
from proxy.sip.address import Address
from proxy.sip.browsers import is_browser

_SELECT_TRUSTED_PEERS_SQL: Final = (
    "SELECT proto, from_pattern, ruri_pattern, tag FROM trusted WHERE src_ip = :address ORDER BY priority, id"
)


async def find_trusted_peer(request: Any, source: Address) -> AddressRow | None:
    """Return the first row of the `trusted` table that matches a request's sender. The result is
    None if no row matches or the SQL query fails.
    """
    # A transferred call has another party's source address.
    if request.transferred_by is not None or is_browser(source):
        return None
    host, transport = request.source.host, request.transport
    result = await request.sql_query(_SELECT_TRUSTED_PEERS_SQL, address=host)
    if not result.ok:
        request.log("cannot read table trusted", level="error", reason=result.failure)
    caller, callee = str(request.received.from_uri), str(request.original_uri)
    for row in result.rows:
        proto, pattern = row["proto"].lower(), row["from_pattern"] or ""
        if proto in ("any", transport) and re.search(pattern, caller) and re.search(row["ruri_pattern"] or "", callee):
            mask = 128 if ":" in host else 32
            return AddressRow(0, host, mask, 0, proto, pattern, row["tag"] or "")
    return None
