"""The ledger's automatic user agent, adapted to tests that choose their own users, domains and requests."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import Final
from urllib.parse import quote

from loadtests.phones import wire
from loadtests.phones.credentials import Credentials
from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.agent import DOMAIN, Leg, ResponseHandler, Transaction, UserAgent
from loadtests.reliability.ledger.scheduler import Scheduler
from proxy.constants import REASON_PHRASES

_unique_id_counter: Final = count(1)


class SimpleAgent(UserAgent):
    """A user agent that sends neither 100 Trying nor Allow, and leaves it to the test to hang up.

    If it has `credentials`, it responds to one challenge per request.
    """

    allow_header = ""

    def __init__(
        self, user: str, hostport: str, scheduler: Scheduler, send: Callable[[bytes], object], domain: str = DOMAIN
    ) -> None:
        host, _, port = hostport.rpartition(":")
        super().__init__("phone", user, (host, int(port)), scheduler, lambda _, data: send(data))
        self.hostport, self.domain, user_part = hostport, domain, f"{user}@" if user else ""
        self.aor, self.contact = f"sip:{user_part}{domain}", f"sip:{user_part}{hostport}"
        self.credentials: Credentials | None = None
        self._contact = ""  # `start_request` adds it

    def new_leg(self, uri: str, to_uri: str = "") -> Leg:
        """Return the state for an initial request to `uri`."""
        unique_id = self._new_unique_id()
        names = f"<{self.aor}>;tag={unique_id}", f"<{to_uri or uri}>"
        return self.leg_class(self, f"{unique_id}@{self.hostport}", *names, uri, self.scheduler.now)

    def new_registration(self) -> Leg:
        """Return the state for a series of REGISTER requests."""
        return self.new_leg(f"sip:{self.domain}", self.aor)

    def start_request(
        self, leg: Leg, method: str, on_response: ResponseHandler, headers: str = "", authorization: str = ""
    ) -> None:
        """Send a request that may create or end a dialog. Unless `headers` has a Contact, add the agent's own."""

        def on_any_response(status: int, response: ReceivedSipMessage | None) -> None:
            if method == "INVITE":
                self._on_invite_response(leg, status, response)
            elif method == "SUBSCRIBE" and response and status // 100 == 2 and "tag=" not in leg.to_header:
                leg.establish_dialog(response)
            elif method == "BYE" and status >= 200:
                leg.end("own BYE")
                leg.bye_completed_at = self.scheduler.now
            on_response(status, response)

        self._legs[leg.call_id, leg.local_tag] = leg
        contact = "" if "\nContact: " in f"\n{headers}" else f"Contact: <{self.contact}>\r\n"
        self.send_request(leg, method, on_any_response, contact + headers, authorization)

    def _new_unique_id(self) -> str:
        return f"t{next(_unique_id_counter)}-{self.user}"

    def _accept_challenge(self, response: ReceivedSipMessage, challenge_count: int) -> Credentials | None:
        is_accepted = self.credentials and not challenge_count and self.credentials.store_challenge(response)
        return self.credentials if is_accepted else None

    def _respond(self, transaction: Transaction, status: int, headers: str = "") -> None:
        if status != 100:
            super()._respond(transaction, status, headers)

    def _build_response(self, transaction: Transaction, status: int, headers: str, sdp: str) -> bytes:
        request, leg = transaction.request, transaction.leg
        line, tag = f"{status} {REASON_PHRASES[status].decode()}", leg.local_tag if leg else self._new_unique_id()
        return wire.build_response(self, request, line, tag, sdp, self._response_contact(request), headers).encode()

    def _response_contact(self, request: ReceivedSipMessage) -> str:
        return f"<{self.contact}>"

    def _on_missing_ack(self, transaction: Transaction) -> None:
        """Keep the call, because some tests never acknowledge the calls that they count."""


def format_replaces(leg: Leg) -> str:
    """Return the Replaces value (RFC 3891) that names a leg's dialog to its remote party."""
    return f"{leg.call_id};to-tag={leg.to_header.rpartition('tag=')[2]};from-tag={leg.local_tag}"


def format_refer_to(uri: str, replaced: Leg | None = None) -> str:
    """Return the Refer-To header line for a blind transfer, or for an attended one if `replaced` is given."""
    return f"Refer-To: <{uri}{f'?Replaces={quote(format_replaces(replaced))}' if replaced else ''}>\r\n"
