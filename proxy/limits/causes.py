"""The causes of failed calls and registrations, as named in the history, the log, CDRs and metrics.

A cause's position selects its counter in shared memory, so **add new causes at the end.**
"""

from typing import Final, NamedTuple


class Cause(NamedTuple):
    """The explanation of a cause. `remedy` is empty for an ordinary outcome, such as a busy callee."""

    position: int
    text: str
    remedy: str


CAUSES: Final[dict[bytes, Cause]] = {}


def _declare(name: bytes, text: str, remedy: str = "") -> bytes:
    CAUSES[name] = Cause(len(CAUSES), text, remedy)
    return name


def remedy_for(name: bytes) -> str:
    """Return the likely remedy, or "" for an ordinary outcome and for a cause from a newer version."""
    return CAUSES[name].remedy if name in CAUSES else ""


# Ordinary outcomes of a call
CANCELLED: Final = _declare(b"cancelled", "the caller cancelled")
BUSY: Final = _declare(b"busy", "the callee is busy")
DECLINED: Final = _declare(b"declined", "the callee declined, or is on do not disturb")
NO_ANSWER: Final = _declare(b"no_answer", "no answer")
REDIRECTED: Final = _declare(b"redirected", "the call was redirected")

# Authentication
WRONG_PASSWORD: Final = _declare(
    b"wrong_password",
    "wrong password",
    "Correct the password in the phone, or set it again. A stored HA1 is also wrong after a change of the realm.",
)
UNKNOWN_USER: Final = _declare(
    b"unknown_user",
    "unknown user",
    "Compare the phone's authentication name and domain with the user's, or add the user. "
    "A phone that names this server by its IP address is looked up in the first domain: give it its own.",
)
MISSING_HASH: Final = _declare(
    b"missing_hash",
    "the user has no password hash for the digest algorithm",
    "Set the password again, or limit `[auth] algorithms`. Plain-text passwords need `[auth] calculate_ha1`.",
)
WRONG_IDENTITY: Final = _declare(
    b"wrong_identity",
    "the address belongs to another user",
    "Set the phone's user name or caller ID to its authentication name, or add an alias.",
)
NO_CREDENTIALS: Final = _declare(
    b"no_credentials",
    "no credentials followed the challenge",
    'The sender has no password, supports only `[auth] algorithms = ["MD5"]`, or gets no responses through its NAT '
    "or firewall. If it is a carrier, add its address to the gateway's `sources`.",
)
UNUSABLE_CREDENTIALS: Final = _declare(
    b"unusable_credentials",
    "the credentials do not fit the challenge",
    "Check the realm in the phone and `[auth] algorithms`. Old phones need `[auth] allow_rfc2069`, and a SIP ALG "
    "that rewrites the Request-URI fails `[auth] check_uri`.",
)

# Registration
UNKNOWN_DOMAIN: Final = _declare(
    b"unknown_domain",
    "the domain is not served here",
    "Add it to `[node] domains`, or correct the domain in the phone.",
)
EXPIRY_TOO_SHORT: Final = _declare(
    b"expiry_too_short",
    "the requested expiry is too short",
    'Raise it in the phone, lower `[registrar] min_expires`, or set `short_expires = "raise"`.',
)
TOO_MANY_CONTACTS: Final = _declare(
    b"too_many_contacts",
    "the user has too many contacts",
    'Raise `[registrar] max_contacts`, or set `when_full = "replace"`.',
)
LOCATION_FULL: Final = _declare(b"location_full", "the location table is full", "Raise `[location] capacity`.")

# Connections
TLS_HANDSHAKE: Final = _declare(
    b"tls_handshake",
    "the TLS handshake failed",
    "The client must use TLS on this port, trust the certificate's full chain and name, and support `[tls] "
    "minimum_version`. `sipherd ctl warnings` reports an expired certificate.",
)
WEBSOCKET_HANDSHAKE: Final = _declare(
    b"websocket_handshake",
    "the WebSocket handshake failed",
    "The client must request the subprotocol `sip`, from a page in `[streams] origins`, with `ws://` or `wss://` to"
    " match the listener.",
)
PROXY_HEADER: Final = _declare(
    b"proxy_header",
    "the PROXY protocol header was missing or rejected",
    "Enable the PROXY protocol in the load balancer, or remove its address from `[streams] proxies`.",
)

# The callee is a phone
NOT_REGISTERED: Final = _declare(
    b"not_registered", "no phone is registered", "Check the format of the number, and the callee's own history."
)
CONNECTION_CLOSED: Final = _declare(
    b"connection_closed",
    "the phone's connection has closed",
    "Enable keepalives in the phone. A mobile app needs `[push]`.",
)
PHONE_TIMEOUT: Final = _declare(
    b"phone_timeout",
    "the phone is registered but did not respond",
    "It is offline, or its NAT mapping has expired. Lower `[nat] ping` or `[registrar] nat_expires`, or use TLS.",
)
PUSH_TIMEOUT: Final = _declare(
    b"push_timeout",
    "the app did not register after the push notification",
    "Look for errors of the push service in the log, or raise `[push] seconds`.",
)

# The next hop
NO_ROUTE: Final = _declare(
    b"no_route",
    "no route matches the number",
    "Check the number's format, and whether a carrier's rate deck or a routing rule has its prefix.",
)
NO_GATEWAY: Final = _declare(
    b"no_gateway",
    "no gateway was up with free capacity",
    "Check which gateways are down, disabled or full: under Carriers, or with `sipherd ctl gateway_list`.",
)
DNS_FAILURE: Final = _declare(
    b"dns_failure", "the host name does not resolve in DNS", "Check its spelling, and `[resolver] nameservers`."
)
UNREACHABLE: Final = _declare(
    b"unreachable",
    "the next hop is unreachable",
    "Check its port and transport, and that `[listen]` has an address that can reach it. For TCP and TLS, "
    "`connection failed` in the log has the reason, such as an untrusted certificate.",
)
NO_RESPONSE: Final = _declare(
    b"no_response",
    "the next hop did not respond",
    "Check its address and port and the firewalls, and that the carrier allows this server's public address.",
)
TRUNK_CREDENTIALS: Final = _declare(
    b"trunk_credentials",
    "the trunk's username or password is wrong or missing",
    "Correct `username` and `password` of the gateway.",
)
FORBIDDEN: Final = _declare(
    b"forbidden",
    "the next hop does not allow the call",
    "Ask the carrier. The usual reasons are an unknown source address or caller ID, wrong credentials, a barred "
    "destination and no credit.",
)
UNKNOWN_NUMBER: Final = _declare(
    b"unknown_number",
    "the next hop does not know the number",
    "Check the number as it was sent, and the gateway's `strip`, `prefix` and `user`.",
)
MEDIA_MISMATCH: Final = _declare(
    b"media_mismatch",
    "the parties have no codec or media encryption in common",
    "Enable a common codec, and SRTP on both sides or neither, or convert with `anchor_media()`.",
)
CALLER_ID_REJECTED: Final = _declare(
    b"caller_id_rejected", "the caller ID or its signature was rejected", "Send a valid caller ID, and check `[stir]`."
)
REMOTE_ERROR: Final = _declare(
    b"remote_error",
    "the next hop has a fault or no capacity",
    "Give the Call-ID to its operator, and add a second gateway for failover.",
)
REMOTE_REJECTION: Final = _declare(
    b"remote_rejection", "the next hop rejected the request", "Its reason phrase, or a trace, shows why."
)

# This server
LOOP: Final = _declare(
    b"loop",
    "the request is in a routing loop",
    "Two systems forward it to each other; the Via headers in a trace show which. A name of this server may be "
    "missing from `[node] domains`.",
)
CALL_LIMIT: Final = _declare(
    b"call_limit",
    "a limit on concurrent calls was reached",
    "Raise the limit, or look for stuck calls: under Calls, or with `sipherd ctl dlg_list`.",
)
RATE_LIMIT: Final = _declare(
    b"rate_limit", "a rate limit was exceeded", "`sipherd ctl rl_list` shows the limits and their use."
)
OVERLOAD: Final = _declare(
    b"overload",
    "the server is overloaded or a table is full",
    "Check the CPU load, `[workers] udp`, `[dialog] capacity` and `[limits] transactions`.",
)
DATABASE: Final = _declare(
    b"database", "the database is unavailable", "`sipherd ctl db_status` and `sipherd db check` show why."
)
MEDIA_RELAY: Final = _declare(
    b"media_relay",
    "no media relay accepted the call",
    "Check that rtpengine runs at the address in `[media] rtpengine`, and has free ports.",
)
FORBIDDEN_TARGET: Final = _declare(
    b"forbidden_target",
    "toll-fraud protection denied the target",
    "Check the user's contacts and transfers; the account may be compromised.",
)
INVALID_REQUEST: Final = _declare(
    b"invalid_request",
    "the request is malformed or unsupported",
    "Turn off the SIP ALG in the sender's router, or update its firmware.",
)
POLICY_REJECTION: Final = _declare(
    b"policy_rejection",
    "the policy rejected the request",
    "With the built-in service, check the callee's opening hours, and whether its forward may reach the target. "
    "In a policy of your own, search for the status code and reason phrase.",
)
POLICY_ERROR: Final = _declare(
    b"policy_error",
    "the policy failed or did not respond",
    "See `policy failed` or `policy gave no answer` in the log.",
)

# Answered calls
NO_ACK: Final = _declare(
    b"no_ack",
    "no ACK came from the caller",
    "The caller cannot reach the address in Record-Route. Behind NAT, advertise the public address: `[listen] udp ="
    ' ["PRIVATE=PUBLIC"]`. Otherwise turn off the SIP ALG in the caller\'s router.',
)
NO_AUDIO: Final = _declare(
    b"no_audio",
    "no audio came from either party",
    "Open rtpengine's UDP ports in the firewall, and check the address that it advertises.",
)
ONE_WAY_AUDIO: Final = _declare(
    b"one_way_audio",
    "audio came from only one party",
    "The CDR's `media` shows whose audio is missing. Check its firewall and SIP ALG, and the address that "
    "rtpengine advertises to it.",
)
PARTY_LOST: Final = _declare(
    b"party_lost",
    "a party stopped responding to pings or refreshing the session",
    "A phone lost its network or its NAT mapping, or was restarted. A carrier may have moved the call to a host that "
    "is not in its gateway set: see `Contact ignored` in the log.",
)
MAX_DURATION: Final = _declare(
    b"max_duration",
    "the maximum call duration was reached",
    "Raise `[dialog] default_timeout` or the policy's limit, unless this is intended or a BYE was lost.",
)

PROTECTED_MODE: Final = _declare(
    b"protected_mode",
    "protected mode serves only local clients",
    "Set `[auth] enabled = true`, or `[node] protected_mode = false` if a firewall or the policy restricts access.",
)

WRONG_TRANSPORT: Final = _declare(
    b"wrong_transport",
    "the connection carried no readable SIP",
    "Check the client's transport and port, because it may be using TLS or WebSocket on the port for plain TCP.",
)
SUSPENDED_USER: Final = _declare(
    b"suspended_user",
    "the user is suspended",
    "If the user may call again, resume the user or the tenant.",
)
SHUTDOWN: Final = _declare(
    b"shutdown",
    "the node or its listening address was shutting down",
    "Give the sender another address to try, for example with DNS SRV records.",
)
NO_SUCH_CALL: Final = _declare(b"no_such_call", "the call to pick up, retrieve or replace has ended")

MEDIA_LOST: Final = _declare(
    b"media_lost",
    "the media relay lost the call, and it could not be moved",
    "Search the log for `cannot move media`, which says whether a relay or a party did not accept the move.",
)
NOT_RECORDABLE: Final = _declare(
    b"not_recordable",
    "the call must be recorded, and no recorder or media relay is available",
    "Check the recorders with `sipherd ctl gateway_list`, and the relays with `sipherd ctl rtpengine_show`.",
)
PRELOADED_ROUTE: Final = _declare(
    b"preloaded_route",
    "the request has a Route header for another server",
    "Set the phone's outbound proxy to an address or a domain of this server, or clear it.",
)
TOO_MANY_WRONG_PASSWORDS: Final = _declare(
    b"throttled",
    "the sender has tried too many wrong passwords, so this one was not checked",
    "Correct the password in the phone. It is checked again within 30 seconds.",
)

# The telephone service
SPENDING_CAP: Final = _declare(
    b"spending_cap",
    "a spending cap was reached",
    "If the customer has not made these calls, suspend the user, end the calls and change the password. "
    "Otherwise raise `daily_cents` or `tenant_daily_cents`, or reset today's spending.",
)
PRICE_LIMIT: Final = _declare(
    b"price_limit",
    "every carrier's price is above the user's maximum",
    "If the user may pay more, raise `max_cents_per_minute`.",
)
_declare(
    b"barred_number",
    "the user may not call this class of numbers",
    "Remove the class from the user's or the tenant's `barred`, or add an expensive class to `allowed`.",
)
_declare(
    b"invalid_number",
    "the dialled number is invalid or unassigned",
    "Check the number, or give it to a user if it is one of yours.",
)
_declare(b"blocked_caller", "the callee blocks this caller, or all anonymous ones")
