"""The credentials for a party that challenges this server's own in-dialog requests."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.dialog.view import Party
from proxy.features.dialog_tracking.in_dialog.target_refresh import find_user_of
from proxy.features.gateways.failover import Gateways
from proxy.features.gateways.trunk_auth import find_gateway_of_call_leg
from proxy.gateways.gateway import Gateway
from proxy.limits.counters import OWN_REQUESTS_CHALLENGED
from proxy.sip.digest_client import DigestClient
from proxy.sip.message import Message
from proxy.transaction.layer import Transaction


class PartyCredentials(dict[bytes, tuple[bytes, bytes]]):
    """The user names and passwords of `[dialog] credentials`, by user@domain or IP address, in `worker.features`.

    They are not selected by realm, because any party could name that and then attack the response offline.
    """


def _find_gateway(worker: WorkerContext, party: Party, client: Transaction) -> Gateway | None:
    """Return the gateway to which a request has gone, if it has credentials."""
    gateways, profiles = worker.features.get(Gateways), [] if party.is_caller else party.dialog.profiles()
    socket = worker.server_identity.listeners[client.listener].hostport
    gateway = None if gateways is None else find_gateway_of_call_leg(gateways, profiles, client.address, socket)
    return gateway if gateway is not None and gateway.username else None


def create_digest_client(worker: WorkerContext, party: Party, client: Transaction) -> DigestClient | None:
    """Return a client with the credentials for a challenged transaction; None if there are none."""
    if (gateway := _find_gateway(worker, party, client)) is not None:
        return DigestClient(gateway.username, gateway.password)
    known = worker.features.get(PartyCredentials) or PartyCredentials()
    found = known.get(find_user_of(worker.registrar.rules.domains, party)) or known.get(client.address.host)
    return None if found is None else DigestClient(*found)


def report_challenge(worker: WorkerContext, party: Party, client: Transaction, response: Message) -> None:
    """Count and log a challenge that has made a request fail."""
    worker.counters.add(OWN_REQUESTS_CHALLENGED, 1)
    if (gateway := _find_gateway(worker, party, client)) is not None:
        worker.log.warning("gateway refuses our login", gateway=gateway.name, status=response.status)
        return
    is_known = create_digest_client(worker, party, client) is not None
    worker.log.warning(
        "party rejects our credentials" if is_known else "party demands credentials; see [dialog] credentials",
        method=response.cseq_method,
        party=party.address,
        user=find_user_of(worker.registrar.rules.domains, party),
        call_id=party.dialog.call_id,
    )
