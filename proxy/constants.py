"""Constants from RFC 3261 and its extensions that several layers share."""

from __future__ import annotations

from typing import Final, NamedTuple

DIALOG_FORMING_METHODS: Final = ("INVITE", "SUBSCRIBE", "REFER")
SIP_PORT: Final = 5060  # §19.1.2
SIPS_PORT: Final = 5061


class Transport(NamedTuple):
    """A SIP transport with its default port and DNS names (RFC 3263 §4, RFC 7118 §5, §8)."""

    name: bytes  # lower case as in URIs; Via uses upper case
    default_port: int
    naptr_service: bytes  # NAPTR service field
    srv_prefix: bytes  # prefix of the SRV query name
    is_secure: bool = False  # TLS: the certificate must match the target host
    is_websocket: bool = False  # WebSocket: inbound connections only


TRANSPORT_SPECS: Final = (
    Transport(b"udp", SIP_PORT, b"SIP+D2U", b"_sip._udp."),
    Transport(b"tcp", SIP_PORT, b"SIP+D2T", b"_sip._tcp."),
    Transport(b"tls", SIPS_PORT, b"SIPS+D2T", b"_sips._tcp.", is_secure=True),
    Transport(b"ws", 80, b"SIP+D2W", b"_sip._ws.", is_websocket=True),
    Transport(b"wss", 443, b"SIPS+D2W", b"_sips._ws.", is_secure=True, is_websocket=True),
)
TRANSPORT_NAMES: Final = tuple(each.name for each in TRANSPORT_SPECS)
UDP, TCP, TLS, WS, WSS = range(len(TRANSPORT_SPECS))  # transport IDs, stored with an address

FNV_OFFSET_BASIS: Final = 2166136261  # FNV-1a with 32 bits, which spreads calls over workers
FNV_PRIME: Final = 16777619
FIRST_STREAM_LISTENER_ID: Final = 64  # first stream listener ID; lower IDs are [listen] udp
LISTENER_ID_FOR_IPC_MESSAGES: Final = 0xFFFF  # listener ID of a non-SIP message in an inbox
LISTENER_ID_FOR_OWN_REQUESTS: Final = 0xFFFE  # listener ID of a request that this worker generated
CALL_PICKUP_IPC_TYPE: Final = 31  # type of the worker-to-worker message for call pickup
# type of the worker-to-worker message that a dialog has work due
BRIDGED_LEG_ACTION_DUE_IPC_TYPE: Final = 32
VIA_BRANCH_MAGIC_COOKIE: Final = b"z9hG4bK"  # §8.1.1.7
# length of our own Via branch, see signing/signer.py
OWN_VIA_BRANCH_LENGTH: Final = len(VIA_BRANCH_MAGIC_COOKIE) + 32
LOCAL_TO_TAG_LENGTH: Final = 16  # length of the To tag in our stateless responses

# REFER is omitted: a UA that sees it would expect us to place the new call of a transfer, which a
# proxy cannot do.
ALLOW_HEADER_LINE: Final = (
    b"Allow: INVITE, ACK, CANCEL, BYE, OPTIONS, UPDATE, PRACK, INFO, NOTIFY, MESSAGE, REGISTER\r\n"
)
CAPABILITY_HEADERS: Final = ALLOW_HEADER_LINE + b"Accept: application/sdp\r\nSupported: path\r\n"

REASON_PHRASES: Final[dict[int, bytes]] = {
    100: b"Trying",
    180: b"Ringing",
    181: b"Call Is Being Forwarded",
    182: b"Queued",
    183: b"Session Progress",
    200: b"OK",
    202: b"Accepted",
    300: b"Multiple Choices",
    301: b"Moved Permanently",
    302: b"Moved Temporarily",
    305: b"Use Proxy",
    380: b"Alternative Service",
    400: b"Bad Request",
    401: b"Unauthorized",
    402: b"Payment Required",
    403: b"Forbidden",
    404: b"Not Found",
    405: b"Method Not Allowed",
    406: b"Not Acceptable",
    407: b"Proxy Authentication Required",
    408: b"Request Timeout",
    410: b"Gone",
    413: b"Request Entity Too Large",
    414: b"Request-URI Too Long",
    415: b"Unsupported Media Type",
    416: b"Unsupported URI Scheme",
    420: b"Bad Extension",
    421: b"Extension Required",
    423: b"Interval Too Brief",
    430: b"Flow Failed",
    433: b"Anonymity Disallowed",
    440: b"Max-Breadth Exceeded",
    480: b"Temporarily Unavailable",
    481: b"Call/Transaction Does Not Exist",
    482: b"Loop Detected",
    483: b"Too Many Hops",
    484: b"Address Incomplete",
    485: b"Ambiguous",
    486: b"Busy Here",
    487: b"Request Terminated",
    488: b"Not Acceptable Here",
    489: b"Bad Event",
    491: b"Request Pending",
    493: b"Undecipherable",
    500: b"Server Internal Error",
    501: b"Not Implemented",
    502: b"Bad Gateway",
    503: b"Service Unavailable",
    504: b"Server Time-out",
    505: b"Version Not Supported",
    513: b"Message Too Large",
    600: b"Busy Everywhere",
    603: b"Decline",
    604: b"Does Not Exist Anywhere",
    606: b"Not Acceptable",
}


_PHRASE_BY_STATUS = tuple(REASON_PHRASES.get(status, b"Unknown") for status in range(700))


def reason_phrase(status: int) -> bytes:
    """Return the standard reason phrase for a status code, or b"Unknown"."""
    return _PHRASE_BY_STATUS[status] if 0 <= status < 700 else b"Unknown"
