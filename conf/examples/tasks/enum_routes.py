"""ENUM (RFC 6116) with dnspython: a number with a SIP URI in DNS is called directly, and any other through a carrier.

Use an ENUM tree that you trust, because its records decide where calls go.
"""

import re

import dns.asyncresolver
import dns.e164
import dns.name
import dns.resolver

import sipherd

ENUM_TREE = dns.name.from_text("e164.arpa")
resolver = dns.asyncresolver.Resolver(configure=False)
resolver.nameservers, resolver.port = ["127.0.0.1"], 53
resolver.cache = dns.resolver.LRUCache()


@sipherd.task(timeout=1)
async def enum_lookup(number: str) -> str | None:
    """Return the preferred SIP URI of an E.164 number, or None if it has none."""
    try:
        records = await resolver.resolve(dns.e164.from_e164(number, ENUM_TREE), "NAPTR")
    except (dns.resolver.NXDOMAIN, dns.resolver.NoAnswer):
        return None
    for record in sorted(records, key=lambda each: (each.order, each.preference)):
        if record.flags.lower() == b"u" and record.service.lower() == b"e2u+sip":
            rule = record.regexp.decode()
            _, pattern, replacement, _ = rule.split(rule[0])
            if match := re.search(pattern, number):
                return str(sipherd.Uri(match.expand(replacement)))
    return None


@sipherd.on_request("INVITE")
async def on_invite(request: sipherd.Request) -> None:
    """Try the ENUM destination of an authenticated user's call, and a carrier if that is unreachable."""
    if not await request.authorize():
        return
    request.screen_caller_id()
    number = request.uri.user
    try:
        uri = await enum_lookup(number) if re.fullmatch(r"\+[0-9]{7,15}", number) else None
    except sipherd.TaskError:
        uri = None
    if uri is None or (await request.relay(uri, response_timeout=3)).status in (408, 500, 503):
        await request.relay_to("carriers")
