"""The demo's phone with a user's account. It is also the user agent of `sipherd test-call`."""

from __future__ import annotations

import re
import secrets
from typing import Final

from proxy.sip.digest_client import AUTH_HEADERS_BY_STATUS, DigestClient
from proxy.sip.message import parse
from proxy.sip.patching import build_ack, build_cancel
from sipherd.demo.phone import Phone, PhoneDialog, SipMessage

_REGISTRATION_S: Final = 120  # the binding outlives an interrupted test by no more than this


class AccountPhone(Phone):
    """A phone that authenticates as `user` of `domain`, and answers only the calls whose Subject is `subject`.

    `password` may be an HA1, as for `DigestClient`. `last_failure` describes the last request that had no 200.
    """

    def __init__(self, user: str, domain: str, password: str, server: tuple[str, int], subject: str) -> None:
        super().__init__(user, server)
        self.domain, self.last_failure = domain, ""
        self._password, self._subject = password, subject
        self._expires_s = _REGISTRATION_S

    async def unregister(self) -> bool:
        """Remove this phone's binding; return True on success."""
        self._expires_s = 0
        return await self.register()

    async def _request(self, leg: PhoneDialog, method: str, sdp: str = "") -> SipMessage | None:
        digest = DigestClient(self.user.encode(), self._password.encode())
        subject = [f"Subject: {self._subject}"] if self._subject else []
        headers = [f"Expires: {self._expires_s}"] if method == "REGISTER" else subject
        while True:
            leg.cseq += 1
            credentials = digest.authorization_headers(
                method.encode(), leg.target.encode(), secrets.token_hex(8).encode()
            )
            data = self._build_request(leg, method, sdp, [*headers, *credentials.decode().splitlines()])
            response = await self._transact(data)
            if response is not None and response.status == 200:
                return response
            if method == "INVITE":
                invite = parse(data)
                ending = build_cancel(invite) if response is None else build_ack(invite, parse(response.data))
                self.transport.sendto(ending, self._server)
            if not (
                response and response.status in AUTH_HEADERS_BY_STATUS and digest.accept_challenge(parse(response.data))
            ):
                self.last_failure = f"{method} got {_describe(response)}"
                return None

    async def _on_request(self, request: SipMessage) -> None:
        # A real call to the user must not be answered. The user's other phones get it.
        if request.method != "INVITE" or request["Call-ID"] in self.calls or request["Subject"] == self._subject:
            await super()._on_request(request)


def _describe(response: SipMessage | None) -> str:
    if response is None:
        return "no final response"
    status_line = response.data.partition(b"\r\n")[0].decode(errors="replace")
    return re.sub(r"[^ -~]", "?", status_line.removeprefix("SIP/2.0 "))
