"""Who calls, and who may know it (RFC 3323, RFC 3325).

Identity headers say it to those who are trusted. A caller who withholds its number has a From that
names nobody, and says to its own provider alone who it is. Remote-Party-ID, which is older, says in
itself whether it is withheld (draft-ietf-sip-privacy-04).

A new request's policy knows whether it goes to a phone. Later requests, and all answers, go where
the call goes: to be named there one has to stand in the table `address`, or to be a gateway (RFC
3325 §7).
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from proxy.core.header_changes import HeaderChanges, named_alike
from proxy.sip.address import Address
from proxy.sip.credentials import parse_credentials
from proxy.sip.header_ids import (
    P_ASSERTED_IDENTITY,
    P_PREFERRED_IDENTITY,
    PRIVACY,
    PROXY_AUTHORIZATION,
    REMOTE_PARTY_ID,
)
from proxy.sip.headers import contact_uri
from proxy.sip.message import Message
from proxy.sip.uri import Uri, parse_uri

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext

IDENTITY = (b"P-Asserted-Identity", b"P-Preferred-Identity", b"Remote-Party-ID")
WISHES = (b"id", b"user", b"header", b"full")  # of Privacy; "full" is from before RFC 3323
HIDES = re.compile(rb"""; *privacy *= *"?(?!off\b)[a-z]""", re.IGNORECASE)  # of Remote-Party-ID
NOBODY = (b"", b"anonymous", b"restricted", b"unavailable", b"unknown")


def may_withhold(message: Message) -> bool:
    """Whether a message has a header that can say so."""
    return message.has(PRIVACY) or message.has(REMOTE_PARTY_ID)


def withholds_identity(message: Message, changes: HeaderChanges | None) -> bool:
    """Whether whom a request goes to is not to learn who has sent it."""
    if not may_withhold(message) and (changes is None or not changes.lines):
        return False
    if changes is None:
        lines, parties = message.headers(PRIVACY), message.headers(REMOTE_PARTY_ID)
    else:
        lines, parties = changes.final(b"Privacy"), changes.final(b"Remote-Party-ID")
    wishes = {wish.strip().lower() for line in lines for wish in re.split(b"[;,]", line)}
    return not wishes.isdisjoint(WISHES) or any(map(HIDES.search, parties))


def without_identity(lines: bytes) -> bytes:
    """Header lines that a policy adds for one target, and no identity among them."""
    hidden = [named_alike(name) for name in IDENTITY]
    kept = lines.splitlines(keepends=True)
    return b"".join(one for one in kept if named_alike(one.partition(b":")[0]) not in hidden)


def is_nobody(uri: Uri) -> bool:
    """Whether an address in From stands for a number that is withheld."""
    return uri.host.endswith(b".invalid") or uri.user.lower() in NOBODY


def caller_of(message: Message) -> Uri | None:
    """The address that a caller claims to be; None if at most its credentials say it."""
    uri = parse_uri(message.from_uri)
    if not is_nobody(uri):
        return uri
    for header in (P_PREFERRED_IDENTITY, P_ASSERTED_IDENTITY, REMOTE_PARTY_ID):
        value = message.header(header)
        said = contact_uri(value) if value else b""
        if said:
            return parse_uri(said)
    return None


def realm_shown(message: Message) -> bytes:
    """The realm of the credentials that a request brings; b"" without any."""
    for value in message.headers(PROXY_AUTHORIZATION):
        given = parse_credentials(value)
        if given is not None:
            return given.realm
    return b""


def is_trusted(worker: WorkerContext, address: Address) -> bool:
    """Whether an address may know who calls."""
    return any(feature.is_trusted(address) for feature in worker.features.is_trusted)


def withheld_lines(
    worker: WorkerContext, answer: Message, caller: Address
) -> tuple[tuple[int, None], ...]:
    """The edits that take identity headers out of an answer, if it goes to a stranger."""
    if not withholds_identity(answer, None) or is_trusted(worker, caller):
        return ()
    return tuple((index, None) for name in IDENTITY for index in answer.lines_named(name))
