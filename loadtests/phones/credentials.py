"""Digest authentication for the simulated phones."""

from __future__ import annotations

import hashlib
import re

from loadtests.phones.wire import ReceivedSipMessage

_HASH_FUNCTION_BY_ALGORITHM = {"MD5": hashlib.md5, "SHA-256": hashlib.sha256}
_DIGEST_PARAM_PATTERN = re.compile(r'(\w+)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s,]+))')


class Credentials:
    """A phone's digest credentials (RFC 8760): SHA-256 or MD5, with qop=auth."""

    def __init__(self, user: str, password: str, algorithms: tuple[str, ...] = ("SHA-256", "MD5")) -> None:
        self.user, self.password, self.algorithms = user, password, algorithms
        self.challenge: dict[str, str] = {}
        self.nonce_count = 0
        self.header_name = "Authorization"

    def store_challenge(self, response: ReceivedSipMessage, challenge_index: int = 0) -> bool:
        """Store the digest challenge of a 401 or 407; return False if it has no supported one. If
        it has several, `challenge_index` selects which.
        """
        if response.status not in (401, 407):
            return False
        is_proxy = response.status == 407
        self.header_name = "Proxy-Authorization" if is_proxy else "Authorization"
        supported = []
        for value in response.header_values("proxy-authenticate" if is_proxy else "www-authenticate"):
            scheme, _, rest = value.partition(" ")
            params = {key.lower(): quoted or unquoted for key, quoted, unquoted in _DIGEST_PARAM_PATTERN.findall(rest)}
            if scheme.lower() == "digest" and params.get("algorithm", "MD5") in self.algorithms:
                supported.append(params)
        if supported:
            self.challenge, self.nonce_count = supported[challenge_index % len(supported)], 0
        return bool(supported)

    def authorization_header(self, method: str, uri: str, cnonce: str) -> str:
        """Return the authorization header for the next request, or "" before any challenge."""
        if not self.challenge:
            return ""
        self.nonce_count += 1
        realm, nonce = self.challenge["realm"], self.challenge["nonce"]
        algorithm = self.challenge.get("algorithm", "MD5")

        def digest(*parts: str) -> str:
            return _HASH_FUNCTION_BY_ALGORITHM[algorithm](":".join(parts).encode()).hexdigest()

        ha1, ha2 = digest(self.user, realm, self.password), digest(method, uri)
        text = f'{self.header_name}: Digest username="{self.user}", realm="{realm}", nonce="{nonce}", '
        text += f'uri="{uri}", algorithm={algorithm}, '
        if "auth" in self.challenge.get("qop", "").replace(" ", "").split(","):
            count = f"{self.nonce_count:08x}"
            response = digest(ha1, nonce, count, cnonce, "auth", ha2)
            text += f'qop=auth, nc={count}, cnonce="{cnonce}", '
        else:
            response = digest(ha1, nonce, ha2)
        if "opaque" in self.challenge:
            text += f'opaque="{self.challenge["opaque"]}", '
        return f'{text}response="{response}"\r\n'
