"""`sipherd.NameAddr`: a parsed value of From, Contact, Diversion and other headers that hold an address."""

from __future__ import annotations

import re
from typing import Final

from proxy.api.public.values import Uri, decode_text, encode_text, to_public_uri
from proxy.errors import BadMessage
from proxy.sip.headers import parse_name_addr
from proxy.sip.uri import parse_uri

# A quoted value may contain semicolons.
_PARAMETER_PATTERN: Final = re.compile(rb'([^;=\s]+)(?:"(?:[^"\\]|\\.)*"|[^;])*')


class NameAddr:
    """A header value with a display name, a URI and parameters (RFC 3261 §20.10). `str(address)` returns its text.

    Args:
        text: One value. For a header that lists several, use `headers.get_all(name, split=True)`.

    Raises:
        ValueError: The text is not one valid address. That includes the Contact `*`.

    Example:
        oli = sipherd.NameAddr(request.headers["From"]).params.get("oli")
        contacts = [sipherd.NameAddr(value) for value in request.headers.get_all("Contact", split=True)]
    """

    __slots__ = ("_address", "_uri")

    def __init__(self, text: str) -> None:
        try:
            self._address = parse_name_addr(encode_text(text))
            self._uri = to_public_uri(parse_uri(self._address.uri))
        except BadMessage as error:
            raise ValueError(f"{text!r} is not a valid address: {error.reason}") from None

    @property
    def name(self) -> str:
        """The display name, without quotes; "" if there is none."""
        return decode_text(self._address.display)

    @property
    def uri(self) -> Uri:
        """The URI. It has parameters only if the value encloses it in angle brackets."""
        return self._uri

    @property
    def params(self) -> dict[str, str]:
        """The header parameters by lower-case name, without quotes; one without a value has ""."""
        names = _PARAMETER_PATTERN.findall(self._address.params)
        return {decode_text(name).lower(): decode_text(self._address.param(name) or b"") for name in names}

    def __str__(self) -> str:
        return decode_text(self._address.raw)

    def __repr__(self) -> str:
        return f"NameAddr({str(self)!r})"
