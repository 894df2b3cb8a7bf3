"""Routing through the home nodes that have announced their SIP addresses, in a cluster without `[cluster] homes`."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.features.home_nodes.forwarding import CallIdentity, RegistrarNodeRouter
from proxy.registrar.lookup import Target


class AnnouncedHomeRouter(RegistrarNodeRouter):
    """A router that uses a home node only for a phone behind NAT or on a connection.

    Any node can call the other phones itself, and their calls then depend on one node instead of two.
    """

    def route_binding(self, worker: WorkerContext, message: CallIdentity, called_uri: bytes, phone: Target) -> Target:
        """Return the target through which a phone is reached."""
        if phone.path or not phone.received:
            return phone
        return super().route_binding(worker, message, called_uri, phone)
