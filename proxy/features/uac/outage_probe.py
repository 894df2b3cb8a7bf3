"""Asks both parties whether a call has survived an outage, in which the BYE of either may have been lost (rule R32)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from proxy.core.client_request import STATUS_TIMEOUT
from proxy.dialog.billing.last_seen import store_last_seen
from proxy.dialog.feature_state.bridge import CallPartyReference
from proxy.dialog.view import Party
from proxy.features.uac.byes import STATUS_NO_SUCH_DIALOG
from proxy.features.uac.dialog_client import DialogClient


class OutageProbe:
    """One OPTIONS to each party of a leg.

    The call counts as up once the gateway that bills it has confirmed it, or else all parties have. A phone's 481 ends
    it. A gateway's 481 alone does not, because some gateways respond so in a live call.

    Phones such as baresip accept OPTIONS without looking for its dialog. A phone that accepts it therefore also gets an
    empty INFO (RFC 2976 §2.2), of whose responses only a 481 counts.

    Args:
        client: Sends the requests.
        has_missed_phone: Returns True if a phone's failure status may come from another device.
        on_party_lost: Ends the call because a party has responded 481.
    """

    def __init__(
        self,
        client: DialogClient,
        has_missed_phone: Callable[[Party, int], bool],
        on_party_lost: Callable[[CallPartyReference], None],
    ) -> None:
        self._client = client
        self._has_missed_phone = has_missed_phone
        self._on_party_lost = on_party_lost
        self._party_count = 0
        self._results: list[tuple[Party, int]] = []

    def start(self, callee: Party) -> None:
        """Probe a callee and its caller, except a party that a transfer has replaced."""
        parties = [party for party in (callee, callee.other) if party.is_in_call]
        self._party_count = len(parties)
        for party in parties:
            self._send(party, "OPTIONS", self._on_options_status)

    def _send(self, party: Party, method: str, on_status: Callable[[Party, int], None]) -> None:
        reference = party.reference

        def report(status: int) -> None:
            if (current := self._client.load_owned_party(reference)) is not None:
                on_status(current, status)

        self._client.send_probe(party, method, report)

    def _on_options_status(self, party: Party, status: int) -> None:
        if _confirms_call(status) and not party.is_gateway() and party.dialog.is_live:
            self._send(party, "INFO", partial(self._on_info_status, status))
        else:
            self._record(party, status)

    def _on_info_status(self, options_status: int, party: Party, status: int) -> None:
        self._record(party, status if status == STATUS_NO_SUCH_DIALOG else options_status)

    def _record(self, party: Party, status: int) -> None:
        if status >= 300 and not party.is_gateway() and self._has_missed_phone(party, status):
            status = STATUS_TIMEOUT
        self._results.append((party, status))
        confirmations = sum(_confirms_call(each) for _, each in self._results)
        if _confirms_call(status) and (party.is_billing_gateway() or confirmations == self._party_count):
            store_last_seen(party.dialog)
        if len(self._results) < self._party_count:
            return
        lost = [each for each, result in self._results if result == STATUS_NO_SUCH_DIALOG]
        if len(lost) == self._party_count or not all(each.is_gateway() for each in lost):
            for each in lost:
                self._on_party_lost(each.reference)


def _confirms_call(status: int) -> bool:
    return 200 <= status < 500 and status not in (STATUS_TIMEOUT, STATUS_NO_SUCH_DIALOG)
