"""Client-side digest authentication: responses to challenges (RFC 7616 §3.4, RFC 8760)."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from proxy.sip.digest import compute_ha1
from proxy.sip.digest_algorithms import (
    ALGORITHM_NAME_BY_ID,
    ALGORITHMS_STRONGEST_FIRST,
    HASH_BY_ALGORITHM,
    HASH_NAMES,
    MD5_SESS,
    RESPONSE_HEX_LENGTHS,
    SHA_256_SESS,
    SHA_512_256_SESS,
)
from proxy.sip.headers import quote_string
from proxy.sip.message import Message

AUTH_HEADERS_BY_STATUS: Final = {  # status: (credentials header, challenge header)
    401: (b"Authorization", b"WWW-Authenticate"),
    407: (b"Proxy-Authorization", b"Proxy-Authenticate"),
}
MAX_CHALLENGES: Final = 4  # per request: two realms, each with one stale nonce
_AUTH_PARAM_PATTERN = re.compile(rb'(?<![\w*-])([\w*-]+)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s,"]+))\s*(?:,|$)')
_QUOTED_PAIR_PATTERN = re.compile(rb"\\(.)")
# OpenSIPS' notation for an HA1 given as a password
_HA1_PASSWORD_PATTERN = re.compile(rb"0x([0-9a-fA-F]{32}|[0-9a-fA-F]{64})")
_SESS_ALGORITHMS = frozenset({MD5_SESS, SHA_256_SESS, SHA_512_256_SESS})
_ALGORITHM_IDS = {name.lower(): number for number, name in ALGORITHM_NAME_BY_ID.items()}


class DigestChallenge(NamedTuple):
    """A parsed digest challenge, with the algorithm and qop chosen for the response."""

    algorithm: int
    qop: bytes  # auth, auth-int, or empty (RFC 2069)
    params: dict[bytes, bytes]


class DigestClient:
    """Digest authentication (RFC 3261 §22) for one request that this server sends as a client.

    It collects the 401 and 407 challenges and builds the credentials for the retry. The password
    may be an HA1, written as 0x followed by hex digits.
    """

    def __init__(self, username: bytes, password: bytes) -> None:
        self.username = username
        self.password = password
        self.challenge_count = 0
        # by credentials header and realm
        self._challenges: dict[tuple[bytes, bytes], DigestChallenge] = {}
        self._nonce_counts: dict[bytes, int] = {}  # nonce count per nonce

    def accept_challenge(self, response: Message) -> bool:
        """Store the challenge of a 401 or 407; return True if the request should be retried.

        Return False if the challenge is unsupported, the credentials were rejected, or there were
        too many challenges.
        """
        header, challenge_header = AUTH_HEADERS_BY_STATUS[response.status]
        challenge = self._strongest_challenge(response.named(challenge_header))
        if challenge is None or self.challenge_count >= MAX_CHALLENGES:
            return False
        key = (header, challenge.params.get(b"realm", b""))
        is_stale = challenge.params.get(b"stale", b"").lower() == b"true"
        if key in self._challenges and not is_stale:
            return False
        self.challenge_count += 1
        self._challenges[key] = challenge
        return True

    def authorization_headers(self, method: bytes, uri: bytes, cnonce: bytes, body: bytes = b"") -> bytes:
        """Build the Authorization and Proxy-Authorization lines for all stored challenges."""
        return b"".join(
            header + b": " + self._build_credentials(challenge, method, uri, cnonce, body) + b"\r\n"
            for (header, _), challenge in self._challenges.items()
        )

    def _strongest_challenge(self, challenges: Iterable[bytes]) -> DigestChallenge | None:
        by_algorithm: dict[int, DigestChallenge] = {}
        stored = _HA1_PASSWORD_PATTERN.fullmatch(self.password)
        for value in challenges:
            params = parse_challenge(value)
            algorithm = _ALGORITHM_IDS.get(params.get(b"algorithm", b"MD5").lower(), 0)
            qop = _choose_qop(params)
            if not algorithm or qop is None or b"nonce" not in params:
                continue
            if stored is None or len(stored[1]) == RESPONSE_HEX_LENGTHS[algorithm]:
                by_algorithm.setdefault(algorithm, DigestChallenge(algorithm, qop, params))
        return next(
            (by_algorithm[algorithm] for algorithm in ALGORITHMS_STRONGEST_FIRST if algorithm in by_algorithm), None
        )

    def _build_credentials(
        self, challenge: DigestChallenge, method: bytes, uri: bytes, cnonce: bytes, body: bytes
    ) -> bytes:
        algorithm, qop, params = challenge
        kind = HASH_BY_ALGORITHM[algorithm]
        realm, nonce = params.get(b"realm", b""), params[b"nonce"]
        nonce_count = self._nonce_counts[nonce] = self._nonce_counts.get(nonce, 0) + 1
        count = b"%08x" % nonce_count
        stored = _HA1_PASSWORD_PATTERN.fullmatch(self.password)
        ha1 = compute_ha1(kind, self.username, realm, self.password) if stored is None else stored[1].lower()
        if algorithm in _SESS_ALGORITHMS:
            ha1 = _hex_digest(kind, b":".join((ha1, nonce, cnonce)))
        target = method + b":" + uri
        if qop == b"auth-int":
            target += b":" + _hex_digest(kind, body)
        middle = (nonce, count, cnonce, qop) if qop else (nonce,)
        response = _hex_digest(kind, b":".join((ha1, *middle, _hex_digest(kind, target))))
        parts = [
            b"username=" + quote_string(self.username),
            b"realm=" + quote_string(realm),
            b"nonce=" + quote_string(nonce),
            b"uri=" + quote_string(uri),
            b'response="%b"' % response,
            b"algorithm=" + ALGORITHM_NAME_BY_ID[algorithm],
        ]
        if b"opaque" in params:
            parts.append(b"opaque=" + quote_string(params[b"opaque"]))
        if qop or algorithm in _SESS_ALGORITHMS:
            parts.append(b'cnonce="%b"' % cnonce)
        if qop:
            parts.append(b"qop=%b, nc=%b" % (qop, count))
        return b"Digest " + b", ".join(parts)


def parse_challenge(value: bytes) -> dict[bytes, bytes]:
    """Parse the parameters of a Digest challenge; return {} for another scheme."""
    if value[:7].lower() not in (b"digest ", b"digest\t"):
        return {}
    return {
        match[1].lower(): _QUOTED_PAIR_PATTERN.sub(rb"\1", match[2]) if match[3] is None else match[3]
        for match in _AUTH_PARAM_PATTERN.finditer(value[7:])
    }


def _choose_qop(params: dict[bytes, bytes]) -> bytes | None:
    """Choose a qop from the challenge: b"" if none is offered, None if none is supported."""
    if b"qop" not in params:
        return b""
    offered = [item.strip().lower() for item in params[b"qop"].split(b",")]
    return next((item for item in (b"auth", b"auth-int") if item in offered), None)


def _hex_digest(hash_index: int, text: bytes) -> bytes:
    """Return the hex digest of `text` with the hash function at `hash_index` in `HASH_NAMES`."""
    return hashlib.new(HASH_NAMES[hash_index], text, usedforsecurity=False).hexdigest().encode()
