"""SIP push notifications (RFC 8599): parsing and storing the push parameters of a Contact.

The push token consists of `pn-provider`, `pn-param` and `pn-prid`. Anyone who knows it can wake the
phone, and the contact URI is widely visible. The token is therefore removed from the URI and stored
in an optional field of the binding, with spaces between its three parts.

`PUSH_CONTACT_URI_SUFFIX` is appended to the URI, so that a lookup can tell that the binding has a
token.
"""

from __future__ import annotations

import re
from hashlib import blake2b
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import unquote, unquote_to_bytes

from proxy.errors import BadMessage, RequestRejected
from proxy.limits.bounds import MAX_PUSH_PARAMS_BYTES
from proxy.registrar.layout import (
    BINDING_STRING_COUNT,
    CALL_ID_STRING_INDEX,
    CSEQ_OFFSET,
    IS_UNRESPONSIVE_OFFSET,
    MODIFIED_TIME_OFFSET,
    PUSH_TOKEN_FIELD,
    RECEIVED_ADDRESS_STRING_INDEX,
)
from proxy.registrar.record import offset_after_binding_strings, offset_of_binding_string, read_binding_text_field
from proxy.shm.named_values import decode_pairs

if TYPE_CHECKING:
    from proxy.registrar.binding import Binding
    from proxy.sip.headers import ContactValue

# phones never send this, so their refreshes bypass the fast path
PUSH_CONTACT_URI_SUFFIX: Final = b";wakes"
# how long before expiry a phone refreshes; RFC 8599 requires over 120
_REFRESH_BEFORE_EXPIRY_S: Final = 130
_MIN_PUSH_EXPIRES_S: Final = 2 * _REFRESH_BEFORE_EXPIRY_S  # minimum registration expiry (§5.6.1)

# Parameter names from RFC 8599, and the parameter and service names that Linphone used before it.
_PUSH_TOKEN_PARAMETERS: Final = {
    b"pn-provider": 0,
    b"pn-param": 1,
    b"pn-prid": 2,
    b"pn-type": 0,
    b"app-id": 1,
    b"pn-tok": 2,
}
_UNSTORED_PUSH_PARAMETERS: Final = (b"pn-purr", b"pn-timeout", b"pn-silent", b"pn-msg-str", b"pn-call-str")
_PUSH_PROVIDER_BY_LEGACY_NAME: Final = {b"apple": b"apns", b"android": b"fcm", b"firebase": b"fcm", b"google": b"fcm"}

# Characters allowed in provider, param and prid after unescaping, because they go into URLs and
# headers.
_TOKEN_CHARACTERS_PATTERN: Final = re.compile(rb"[A-Za-z0-9._~:/?&=+,;@!$*-]*")
# Apple team ID, which precedes the bundle ID
_APPLE_TEAM_ID_PATTERN: Final = re.compile(r"[A-Z0-9]{10}\.")
_APPLE_TOKEN_TYPES: Final = frozenset({"remote", "voip"})  # types of Apple push tokens


class PushRules(NamedTuple):
    """The push notification settings that the registrar needs."""

    providers: tuple[bytes, ...]
    max_expires: int
    wait_for_register_s: float = 20.0  # seconds that a call waits for the phone to register
    min_expires: int = _MIN_PUSH_EXPIRES_S

    def granted_expires(self, seconds: int) -> int:
        """Return the expiry granted to a push registration that requests `seconds` > 0."""
        return min(max(seconds, self.min_expires), self.max_expires)


class ContactWithPushParams(NamedTuple):
    """The result of separating the push parameters (RFC 8599) from a Contact. It holds the URI to
    store, the push token, and the Feature-Caps header lines for the 200 response.
    """

    contact: bytes
    token: bytes
    feature_caps: bytes


class PushRecipient(NamedTuple):
    """A registered phone to which push notifications can be sent. `last_register_fingerprint`
    combines the CSeq, time, NAT address and Call-ID of its last REGISTER, so it changes when the
    phone registers again.
    """

    aor: bytes
    token: bytes
    last_register_fingerprint: bytes
    is_unreachable: bool = False  # it was unreachable at its registered address

    @property
    def token_hash(self) -> bytes:
        """A hash of the push token. It identifies the phone, but cannot be used to send it push notifications."""
        return blake2b(self.token, digest_size=8).hexdigest().encode()

    def push_parameters(self, event: str) -> dict[str, str]:
        """Return the RFC 8599 `pn-provider`, `pn-param` and `pn-prid`, keyed without `pn-`.

        `event` matters only for Apple devices, which can have two tokens: "message" and "refresh" select
        the token for messages, and any other value the token for calls.
        """
        parts = (unquote(part.decode("utf-8", "replace")) for part in self.token.split(b" "))
        provider, param, prid = parts
        if provider.startswith("apns"):
            provider, param, prid = _select_apns_destination(provider, param, prid, event)
        return {"provider": provider, "param": param, "prid": prid}


def _select_apns_destination(provider: str, param: str, prid: str, event: str) -> tuple[str, str, str]:
    """Return the provider, topic and device token for an Apple push notification.

    The events "message" and "refresh" need a token of type `remote`, and any other one of type `voip`.
    If the phone has no token of that type, another of its tokens is used.

    `param` and `prid` are the Contact's `pn-param` and `pn-prid`. Linphone's formats are
    understood:

    - `prid` has one or two tokens, as in `AAAA:remote&BBBB:voip`.
    - `param` lists the token types after the app name, as in `TEAM.org.example.remote&voip`. A
      token without a type gets the first listed type that no other token has.
    - Before RFC 8599, `param` had no team ID and ended in the environment, as in
      `org.example.voip.dev`.
    """
    app, _, suffix = param.rpartition(".")
    if suffix in ("prod", "dev") and not _APPLE_TEAM_ID_PATTERN.match(param):
        provider = "apns.dev" if suffix == "dev" else "apns"
        param = app
        app, _, suffix = param.rpartition(".")
    kinds = suffix.split("&")
    if not set(kinds) <= _APPLE_TOKEN_TYPES:
        app, kinds = param, ["remote"]
    parts = [item.partition(":") for item in prid.split("&")]
    tokens = {kind: token for token, _, kind in parts if kind}
    if len(parts) == 1 and "voip" in kinds:  # a single token without a type is for calls
        kinds = ["voip"]
    unused = [item for item in dict.fromkeys((*kinds, "remote", "voip")) if item not in tokens]
    tokens.update(zip(unused, (token for token, _, kind in parts if not kind), strict=False))
    kind = "remote" if event in ("message", "refresh") else "voip"
    if kind not in tokens:
        kind = next(iter(tokens))
    return provider, f"{app}.voip" if kind == "voip" else app, tokens[kind]


def parse_push_contact(
    contact: ContactValue, requested_expires: int, rejects_short_expires_with_423: bool, rules: PushRules
) -> ContactWithPushParams:
    """Split a Contact URI into the URI to store and its push parameters (RFC 8599).

    Reject the REGISTER with 555 for an unsupported provider and with 400 for an invalid token. If
    `rejects_short_expires_with_423` is True, also reject it with 423 if `requested_expires` is too
    short for push. These checks are skipped if `requested_expires` is 0.
    """
    offset = contact.uri.find(b"@") + 1
    head, *params = contact.uri[offset:].split(b";")
    values = [b"", b"", b""]
    uri_parts = [contact.uri[:offset] + head]
    for param in params:
        name, _, value = param.partition(b"=")
        if name.lower() in _PUSH_TOKEN_PARAMETERS:
            values[_PUSH_TOKEN_PARAMETERS[name.lower()]] = value
        elif name.lower() not in _UNSTORED_PUSH_PARAMETERS:
            uri_parts.append(param)
    stripped_uri = b";".join(uri_parts)
    param_name = values[0].lower()
    param_name = values[0] = _PUSH_PROVIDER_BY_LEGACY_NAME.get(param_name, param_name)
    if not requested_expires:
        return ContactWithPushParams(stripped_uri, b" ".join(values) if values[2] else b"", b"")
    if param_name and param_name not in rules.providers:
        raise RequestRejected("Push Notification Service Not Supported", 555)
    features = _feature_caps_lines(
        (param_name,) if param_name else rules.providers, contact.param(b"+sip.pnsreg") is not None
    )
    if not param_name or not values[2]:  # only a query for push support
        return ContactWithPushParams(stripped_uri, b"", features)
    token = b" ".join(values)
    if len(token) > MAX_PUSH_PARAMS_BYTES:
        raise BadMessage("Push parameters too long", 400)
    if not all(_TOKEN_CHARACTERS_PATTERN.fullmatch(unquote_to_bytes(part)) for part in values):
        raise BadMessage("Invalid characters in push parameters", 400)
    if rejects_short_expires_with_423 and requested_expires < _MIN_PUSH_EXPIRES_S:
        raise RequestRejected("Interval Too Brief", 423, b"Min-Expires: %d\r\n" % _MIN_PUSH_EXPIRES_S)
    return ContactWithPushParams(stripped_uri + PUSH_CONTACT_URI_SUFFIX, token, features)


def _feature_caps_lines(providers: tuple[bytes, ...], with_pnsreg: bool) -> bytes:
    """Return Feature-Caps lines (RFC 6809) for providers, with `sip.pnsreg` if `with_pnsreg`."""
    pnsreg = b';+sip.pnsreg="%d"' % _REFRESH_BEFORE_EXPIRY_S if with_pnsreg else b""
    return b"".join(b'Feature-Caps: *;+sip.pns="%b"%b\r\n' % (provider, pnsreg) for provider in providers)


def find_push_binding(bindings: list[Binding], contact: ContactValue, token: bytes) -> Binding | None:
    """Return the binding that has the push token `token`, or None.

    If `token` is empty, the phone is recognised by the +sip.instance of `contact` instead. Only
    bindings that have a push token are considered.
    """
    for binding in bindings:
        stored_token = binding.optional_fields.get(PUSH_TOKEN_FIELD)
        if stored_token and (
            stored_token == token or (not token and contact.instance.lower() == binding.instance.lower() != b"")
        ):
            return binding
    return None


def read_binding_push_data(payload: bytes, offset: int, aor: bytes) -> PushRecipient | None:
    """Return the data needed to send a push notification to a registered phone, or None if it has
    no push token. `offset` is the offset of its binding in the encoded location record `payload`.
    """
    extensions = dict(
        decode_pairs(
            payload[
                offset_of_binding_string(payload, offset, BINDING_STRING_COUNT) : offset_after_binding_strings(
                    payload, offset
                )
            ]
        )
    )
    token = extensions.get(PUSH_TOKEN_FIELD)
    if token is None:
        return None
    cseq = payload[offset + CSEQ_OFFSET :][:4]
    modified = payload[offset + MODIFIED_TIME_OFFSET :][:4]
    last_register = (
        cseq
        + modified
        + read_binding_text_field(payload, offset, RECEIVED_ADDRESS_STRING_INDEX)
        + read_binding_text_field(payload, offset, CALL_ID_STRING_INDEX)
    )
    return PushRecipient(aor, token, last_register, payload[offset + IS_UNRESPONSIVE_OFFSET] != 0)


def set_push_token(binding: Binding, token: bytes) -> None:
    """Store a push token in a binding, or remove it if `token` is empty."""
    if token:
        binding.optional_fields[PUSH_TOKEN_FIELD] = token
    else:
        binding.optional_fields.pop(PUSH_TOKEN_FIELD, None)
