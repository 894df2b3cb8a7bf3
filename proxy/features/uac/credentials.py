"""The credentials for a party that challenges this server's own in-dialog requests."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.dialog.nat import host_of
from proxy.dialog.view import Party
from proxy.features.dialog_tracking.target_refresh import find_user_of
from proxy.features.gateways.failover import Gateways
from proxy.features.gateways.trunk_auth import find_gateway_of_call_leg
from proxy.sip.address import Address
from proxy.sip.digest_client import DigestClient


class PartyCredentials(dict[bytes, tuple[bytes, bytes]]):
    """The user names and passwords of `[dialog] credentials`, by user@domain or IP address, in `worker.features`.

    They are not selected by realm, because any party could name that and then attack the response offline.
    """


def create_digest_client(worker: WorkerContext, party: Party, address: Address, socket: bytes) -> DigestClient | None:
    """Return a client with the credentials of the gateway or party at `address`; None if there are none."""
    gateways, profiles = worker.features.get(Gateways), [] if party.is_caller else party.dialog.profiles()
    gateway = None if gateways is None else find_gateway_of_call_leg(gateways, profiles, address, socket)
    if gateway is not None and gateway.username:
        return DigestClient(gateway.username, gateway.password)
    known = worker.features.get(PartyCredentials) or PartyCredentials()
    found = known.get(find_user_of(worker, party)) or known.get(host_of(address.hostport).strip(b"[]"))
    return None if found is None else DigestClient(*found)
