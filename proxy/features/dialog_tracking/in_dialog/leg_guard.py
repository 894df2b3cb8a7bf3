"""The hook that keeps a third party from taking over a leg of a tracked call (rule R34)."""

from __future__ import annotations

from functools import partial

from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import Feature, PolicyHandler
from proxy.features.dialog_tracking.in_dialog.unknown_senders import find_claimed_party, verify_sender


class LegGuard(Feature):
    """Has the sender of an in-dialog request verified before the policy runs, if its address is unknown."""

    def __init__(self) -> None:
        self.mode = "refuse"  # `[dialog] unknown_senders`

    def on_in_dialog_request(self, forwarding_state: ForwardingState, policy: PolicyHandler) -> PolicyHandler:
        """Return the handler for a request. A BYE is not verified, because billing must stop at once."""
        if forwarding_state.message.method == "BYE" or self.mode == "relay":
            return policy
        party = find_claimed_party(forwarding_state)
        return policy if party is None else partial(verify_sender, party, policy)
