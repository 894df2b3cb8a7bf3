"""Calls the policy's `on_branch` handler for each target of an initial request."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from proxy.core.hooks import Feature
from proxy.registrar.lookup import Target

# (request, target, name of the gateway or None)
BranchHandler = Callable[[Any, Target, str | None], None]


class BranchHook(Feature):
    """A hook that runs before a request is relayed and calls the policy's `on_branch` handler for each target."""

    def __init__(self, handler: BranchHandler) -> None:
        self._handler = handler

    def before_relay(self, request: Any, targets: list[Target] | None) -> None:
        """Call the policy's `on_branch` handler for each target that has not been tried yet. An
        exception in the handler makes the policy's `relay` call fail.
        """
        if not targets or request.in_dialog or request.is_from_peer_node or request.final_status:
            return
        # A request that is resent with trunk credentials has the same target, which the handler has
        # already changed.
        earlier_targets = [] if request.fork is None else [branch.target for branch in request.fork.branches]
        gateways = dict(request.forwarding.gateways_tried or ())
        for target in targets:
            if target not in earlier_targets and target.forward is None:
                gateway_name = gateways.get(target)
                self._handler(request, target, None if gateway_name is None else gateway_name.decode())
                spare = target.fallback_outbound_flow
                while spare is not None and spare.is_fixed_contact:  # unlike another flow, it has its own URI
                    self._handler(request, spare, None)
                    spare = spare.fallback_outbound_flow
