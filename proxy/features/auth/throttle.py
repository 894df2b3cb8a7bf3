"""The limit on password guessing: after too many wrong passwords, a client's credentials are not checked for a while.

No limit counts by user alone, because a guesser could then lock that user out. The limit for one port is the tightest,
so that a phone with an outdated password does not use up what the user's other phones at that address may need.
"""

from __future__ import annotations

from typing import Final

from proxy.constants import SIP_PORT
from proxy.core.privacy import describe_offender, is_trusted_address
from proxy.core.request import ServerRequest
from proxy.core.user import User
from proxy.dialog.billing.rejection_sources import REJECTED_BY_AUTHENTICATION
from proxy.features.auth.anonymous import parse_first_hop
from proxy.limits.causes import TOO_MANY_WRONG_PASSWORDS
from proxy.limits.source_keys import format_source_key, source_key_from_sockaddr
from proxy.registrar.lookup import lookup
from proxy.registrar.source_hosts import source_and_via_hosts
from proxy.shm.leaky_buckets import LeakyBuckets
from proxy.sip.address import parse_address
from proxy.sip.header_ids import VIA
from proxy.sip.headers import parse_via


class Limit:
    """`burst` wrong passwords are checked at once, and then one every `interval_s` seconds."""

    def __init__(self, burst: int, interval_s: int) -> None:
        self.burst = burst
        self.interval_s = interval_s

    def wait_s(self, level: int) -> int:
        """Return the seconds until a bucket at this level has room for another wrong password."""
        return max(level - (self.burst - 1) * self.interval_s, 0)


PER_USER_AND_PORT: Final = Limit(10, 30)
PER_USER_AND_HOST: Final = Limit(30, 10)
PER_HOST: Final = Limit(100, 2)  # counts users, against a guesser who tries one password for each


class PasswordThrottle:
    """The feature that counts wrong passwords in the node's shared buckets.

    The bucket under a client's bare host is not empty while any limit applies to that host.
    """

    def __init__(self, buckets: LeakyBuckets) -> None:
        self._buckets = buckets

    def may_apply(self, request: ServerRequest) -> bool:
        """Return False if no limit applies to a request's client, whatever user it names. This is much faster."""
        host = request.source.host
        if request.source.is_v6 or request.message.via_count > 1:
            host = _find_client(request)[0]
        return self._buckets.get_level(host, int(request.worker.now)) > 0

    def reject_if_throttled(self, request: ServerRequest, user: User) -> bool:
        """Reply 503 and return True if the credentials of `user` must not be checked now."""
        if not self.may_apply(request):
            return False
        now_s = int(request.worker.now)
        wait_s = max(
            [limit.wait_s(self._buckets.get_level(key, now_s)) for key, limit in _list_buckets(request, user)],
            default=0,
        )
        if wait_s == 0 or _is_registered_phone(request, user):
            return False
        offender = describe_offender(request.worker, request.source)
        request.worker.log.warning("login refused", **offender, user=user.name, realm=user.realm, reason="throttled")
        request.rejected_by, request.failure_cause = REJECTED_BY_AUTHENTICATION, TOO_MANY_WRONG_PASSWORDS
        # A 401 would tell a phone that its password is wrong, and many then stop trying.
        request.send_response(503, b"Too Many Wrong Passwords", b"Retry-After: %d\r\n" % wait_s, b"")
        return True

    def count_wrong_password(self, request: ServerRequest, user: User) -> None:
        """Count a wrong password, or an unknown user."""
        buckets, now_s = self._buckets, int(request.worker.now)
        host, is_new_user = _find_client(request)[0], False
        for key, limit in _list_buckets(request, user):
            if limit is PER_HOST and not is_new_user:
                continue
            level = buckets.add(key, limit.interval_s, now_s)
            is_new_user = level == limit.interval_s
            if (missing_s := limit.wait_s(level) - buckets.get_level(host, now_s)) > 0:
                buckets.add(host, missing_s, now_s)


def _find_client(request: ServerRequest) -> tuple[bytes, int]:
    """Return the client's IPv4 address or IPv6 /64, and its port. A trusted proxy has put them into Via."""
    source = request.source
    if request.message.via_count > 1 and is_trusted_address(request.worker, request.source):
        via = parse_via(request.message.values(VIA)[1])
        try:
            source = parse_address(via.received or via.host, via.rport if via.rport > 0 else via.port)
        except ValueError:  # a host name, without `received`
            source = request.source
    if source.is_v6:
        return format_source_key(source_key_from_sockaddr(source.sockaddr)).encode(), source.port
    return source.host, source.port


def _list_buckets(request: ServerRequest, user: User) -> list[tuple[bytes, Limit]]:
    """Return the keys and limits that a request counts against. There are none for a gateway's own requests."""
    if request.message.via_count == 1 and is_trusted_address(request.worker, request.source):
        return []
    host, port = _find_client(request)
    # Emergency calls have their own buckets, so that no other request can delay one.
    is_emergency = request.worker.emergency_call_matcher.has_emergency_request_uri(request.message)
    client = host + (b" emergency" if is_emergency else b" other")
    # A database may ignore case and trailing spaces, and a phone may append its domain.
    account = b"%b %b@%b" % (client, user.name.partition(b"@")[0].strip().lower(), user.domain)
    return [(b"%d %b" % (port, account), PER_USER_AND_PORT), (account, PER_USER_AND_HOST), (client, PER_HOST)]


def _is_registered_phone(request: ServerRequest, user: User) -> bool:
    """Return True if a request comes from where one of the user's phones has registered, and so has authenticated."""
    worker, source = request.worker, request.source
    aor = user.name.partition(b"@")[0] + b"@" + user.domain
    for phone in lookup(worker.registrar.location_table, aor, "", worker.wall):
        hop = parse_first_hop(phone)
        if phone.path and phone.source_hosts_of_register == source_and_via_hosts(request.message, source):
            return True
        if not phone.path and (hop.host, hop.port or SIP_PORT) == (source.host, source.port):
            return True
    return False
