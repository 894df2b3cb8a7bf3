"""Protected mode: without authentication, the server serves only its own host and the peers that it trusts."""

from __future__ import annotations

from typing import Final

from proxy.core.hooks import Feature, PolicyHandler
from proxy.core.proxy_request import ProxyRequest
from proxy.core.registry import FeatureRegistry
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.limits.causes import PROTECTED_MODE

_WARNING_HEADER: Final = (
    b'Warning: 399 sipherd "Authentication is off, so only local clients are served. '
    b'Set [auth] enabled = true or [node] protected_mode = false"\r\n'
)


class ProtectedMode(Feature):
    """Rejects requests from other hosts before the policy runs. It is installed only while `[auth]` is off."""

    def attach_hooks(self, feature_registry: FeatureRegistry) -> None:
        """Subscribe ahead of the other features, because one of them may start the policy itself."""
        feature_registry.hooks_for_on_request = (self, *feature_registry.hooks_for_on_request)

    def on_request(self, request: ProxyRequest, policy: PolicyHandler) -> PolicyHandler | None:
        """Return `policy` if the sender is served, and otherwise the handler that rejects the request."""
        host = request.source.host
        return policy if host.startswith(b"127.") or host == b"::1" or _is_known_sender(request) else _reject


def _is_known_sender(request: ProxyRequest) -> bool:
    """Return True for the parties of an admitted call, this host, gateways, trusted addresses and cluster nodes."""
    if (request.in_dialog and request.has_own_route) or request.is_transfer_invite:
        return True
    identity, source = request.worker.server_identity, request.source
    trusted = request.worker.features[GatewayAndTrustedAddresses]
    if trusted.has_trusted_source(request.forwarding) or source.host in trusted.cluster_hosts:
        return True
    return any(listener.host == source.host for listener in identity.listeners)


async def _reject(request: ProxyRequest) -> None:
    request.failure_cause = PROTECTED_MODE
    request.reply(403, "Protected Mode", _WARNING_HEADER)
