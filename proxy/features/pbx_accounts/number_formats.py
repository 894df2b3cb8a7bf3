"""Writes the numbers of a call in the format of the PBX that gets it, and in E.164 again for any later destination."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from proxy.core.forwarding import ForwardingState
from proxy.errors import BadMessage
from proxy.features.auth.known_users import get_home
from proxy.numbers.formats import read_any_format, write_number
from proxy.numbers.home import Home
from proxy.registrar.lookup import Target
from proxy.sip.header_ids import FROM, TO
from proxy.sip.headers import parse_name_addr, rewrite_name_addr, split_commas
from proxy.sip.uri import escape_user, parse_uri, unescape_user, uri_with

Respell = Callable[[bytes], bytes]  # converts a number


class NumberFormats:
    """The formats that the users of one request expect, and the numbers that were converted for them."""

    def __init__(self) -> None:
        self._respell_by_aor: dict[bytes, Respell] = {}
        self._e164_by_spelling: dict[bytes, bytes] = {}

    def add_user(self, forwarding: ForwardingState, aor: bytes, number_format: str) -> Respell:
        """Note a user's format, and return the function that writes a number in it."""
        respell = self._respell_by_aor[aor] = partial(self._write, number_format, get_home(forwarding.worker, aor))
        return respell

    def apply(self, forwarding: ForwardingState, targets: list[Target] | None) -> None:
        """Prepare a request for a relay. Its branches share From and To, so the first user with a format decides."""
        if self._e164_by_spelling:
            _respell_headers(forwarding, lambda number: self._e164_by_spelling.get(number, number))
        aors = [target.aor for target in targets or () if target.forward is None and target.aor in self._respell_by_aor]
        if aors:
            _respell_headers(forwarding, self._respell_by_aor[aors[0]])

    def _write(self, number_format: str, home: Home, number: bytes) -> bytes:
        e164 = read_any_format(number.decode("utf-8", "replace"), home)
        if not e164:
            return number
        spelling = write_number(e164, number_format, home).encode()
        self._e164_by_spelling[spelling] = e164.encode()
        return spelling


def respell_uri(text: bytes, respell: Respell) -> bytes:
    """Return a SIP URI with its number converted. A `tel` URI stays, because its format is fixed (RFC 3966)."""
    uri = parse_uri(text)
    user, separator, parameters = uri.user.partition(b";")
    number = unescape_user(user)
    if not uri.is_sip or (spelling := respell(number)) == number:
        return text
    return uri_with(uri, escape_user(spelling) + separator + parameters, None, None)


def _respell_headers(forwarding: ForwardingState, respell: Respell) -> None:
    changes = forwarding.header_changes()
    for header in (FROM, TO):
        value = changes.new_header_value(header) or forwarding.message.header(header) or b""
        if (converted := _respell_address(value, respell)) != value:
            forwarding.rewrite_from_to_or_call_id(header, converted)
    for name in (b"P-Asserted-Identity", b"Diversion"):
        with suppress(BadMessage):  # a gateway's malformed header passes unchanged
            values = [value for line in changes.values_after_changes(name) for value in split_commas(line)]
            if (converted_values := [_respell_address(value, respell) for value in values]) != values:
                changes.remove(name)
                for value in converted_values:
                    changes.add(name, value)


def _respell_address(value: bytes, respell: Respell) -> bytes:
    address = parse_name_addr(value)
    uri = respell_uri(address.uri, respell)
    return value if uri == address.uri else rewrite_name_addr(address, None, uri)
