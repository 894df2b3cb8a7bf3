"""Client-side digest authentication: responses to challenges (RFC 7616 §3.4, RFC 8760)."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from proxy.sip.digest import ha1_of
from proxy.sip.digest_algorithms import (
    HASH_OF,
    HASHES,
    MD5_SESS,
    NAMES,
    SHA_256_SESS,
    SHA_512_256_SESS,
    SIZES,
    STRENGTH,
)
from proxy.sip.headers import quoted
from proxy.sip.message import Message

CHALLENGED: Final = {  # status: (credentials header, challenge header)
    401: (b"Authorization", b"WWW-Authenticate"),
    407: (b"Proxy-Authorization", b"Proxy-Authenticate"),
}
MOST_ANSWERS: Final = 4  # per request: two realms, each with one stale nonce
_PARAM = re.compile(rb'(?<![\w*-])([\w*-]+)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s,"]+))\s*(?:,|$)')
_ESCAPED = re.compile(rb"\\(.)")
# OpenSIPS' notation for an HA1 given as a password
_HA1 = re.compile(rb"0x([0-9a-fA-F]{32}|[0-9a-fA-F]{64})")
_SESSION = frozenset({MD5_SESS, SHA_256_SESS, SHA_512_256_SESS})
_NUMBERS = {name.lower(): number for number, name in NAMES.items()}


class Challenge(NamedTuple):
    """A parsed digest challenge, with the algorithm and qop chosen for the response."""

    algorithm: int
    qop: bytes  # auth, auth-int, or empty (RFC 2069)
    params: dict[bytes, bytes]


class Login:
    """The client's digest state for one request, across all its challenges (RFC 3261 §22).

    The password may be an HA1, written as 0x followed by hex digits.
    """

    def __init__(self, username: bytes, password: bytes) -> None:
        self.username = username
        self.password = password
        self.answers = 0
        # by credentials header and realm
        self._challenges: dict[tuple[bytes, bytes], Challenge] = {}
        self._uses: dict[bytes, int] = {}  # nonce count per nonce

    def learn(self, response: Message) -> bool:
        """Store the challenge of a 401 or 407; return True if the request should be retried.

        Return False if the challenge is unsupported, the credentials were rejected, or there were
        too many challenges.
        """
        header, asked = CHALLENGED[response.status]
        challenge = self._strongest(response.named(asked))
        if challenge is None or self.answers >= MOST_ANSWERS:
            return False
        place = (header, challenge.params.get(b"realm", b""))
        is_stale = challenge.params.get(b"stale", b"").lower() == b"true"
        if place in self._challenges and not is_stale:
            return False
        self.answers += 1
        self._challenges[place] = challenge
        return True

    def lines(self, method: bytes, uri: bytes, cnonce: bytes, body: bytes = b"") -> bytes:
        """Build the Authorization and Proxy-Authorization lines for all stored challenges."""
        return b"".join(
            header + b": " + self._answer(challenge, method, uri, cnonce, body) + b"\r\n"
            for (header, _), challenge in self._challenges.items()
        )

    def _strongest(self, challenges: Iterable[bytes]) -> Challenge | None:
        known: dict[int, Challenge] = {}
        stored = _HA1.fullmatch(self.password)
        for value in challenges:
            params = parse(value)
            number = _NUMBERS.get(params.get(b"algorithm", b"MD5").lower(), 0)
            qop = _qop(params)
            if not number or qop is None or b"nonce" not in params:
                continue
            if stored is None or len(stored[1]) == SIZES[number]:
                known.setdefault(number, Challenge(number, qop, params))
        return next((known[number] for number in STRENGTH if number in known), None)

    def _answer(
        self, challenge: Challenge, method: bytes, uri: bytes, cnonce: bytes, body: bytes
    ) -> bytes:
        number, qop, params = challenge
        kind = HASH_OF[number]
        realm, nonce = params.get(b"realm", b""), params[b"nonce"]
        uses = self._uses[nonce] = self._uses.get(nonce, 0) + 1
        count = b"%08x" % uses
        stored = _HA1.fullmatch(self.password)
        if stored is None:
            secret = ha1_of(kind, self.username, realm, self.password)
        else:
            secret = stored[1].lower()
        if number in _SESSION:
            secret = digest(kind, b":".join((secret, nonce, cnonce)))
        target = method + b":" + uri
        if qop == b"auth-int":
            target += b":" + digest(kind, body)
        middle = (nonce, count, cnonce, qop) if qop else (nonce,)
        response = digest(kind, b":".join((secret, *middle, digest(kind, target))))
        parts = [
            b"username=" + quoted(self.username),
            b"realm=" + quoted(realm),
            b"nonce=" + quoted(nonce),
            b"uri=" + quoted(uri),
            b'response="%b"' % response,
            b"algorithm=" + NAMES[number],
        ]
        if b"opaque" in params:
            parts.append(b"opaque=" + quoted(params[b"opaque"]))
        if qop or number in _SESSION:
            parts.append(b'cnonce="%b"' % cnonce)
        if qop:
            parts.append(b"qop=%b, nc=%b" % (qop, count))
        return b"Digest " + b", ".join(parts)


def parse(value: bytes) -> dict[bytes, bytes]:
    """Parse the parameters of a Digest challenge; return {} for another scheme."""
    if value[:7].lower() not in (b"digest ", b"digest\t"):
        return {}
    return {
        found[1].lower(): _ESCAPED.sub(rb"\1", found[2]) if found[3] is None else found[3]
        for found in _PARAM.finditer(value[7:])
    }


def _qop(params: dict[bytes, bytes]) -> bytes | None:
    """Choose a qop from the challenge: b"" if none is offered, None if none is supported."""
    if b"qop" not in params:
        return b""
    offered = [each.strip().lower() for each in params[b"qop"].split(b",")]
    return next((each for each in (b"auth", b"auth-int") if each in offered), None)


def digest(kind: int, text: bytes) -> bytes:
    """Return the hex digest of `text` with the hash function at index `kind` in `HASHES`."""
    return hashlib.new(HASHES[kind], text, usedforsecurity=False).hexdigest().encode()
