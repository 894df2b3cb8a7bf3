"""The check that every forwarded request passes once its next hop is resolved.

It is compiled and decides the ordinary cases. Only a request for a protected address that the
policy has not chosen goes on to the rules in destinations.py.
"""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.relay import Relay
from proxy.features.toll_fraud.destinations import is_allowed, party_tokens
from proxy.registrar.lookup import Target
from proxy.sip.address import Address


def may_forward(relay: Relay, target: Target, address: Address, resolved: bool) -> bool:
    """Return True if a request may go to `address`. A denial is logged and counted.

    `resolved` says that the address came from DNS, so the name must be checked as well.
    """
    worker: WorkerContext = relay.worker
    if target.provenance:
        is_suspect = resolved or worker.protected.contains(
            worker.identity, worker.gateways, address
        )
        if is_suspect and not is_allowed(relay, target, address):
            return False
    if relay.invite and relay.record_route and relay.dialog is None:
        to_protected = worker.protected.contains(worker.identity, worker.gateways, address)
        from_trusted = worker.protected.trusts(worker.gateways, relay.source)
        relay.party_tokens = b""
        if to_protected or from_trusted:
            relay.party_tokens = party_tokens(relay, from_trusted, to_protected)
    return True
