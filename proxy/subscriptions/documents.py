"""What lamps and softphones show of a user: the documents of RFC 4235 and RFC 3863.

Telephones differ in what they make of several dialogs, of an empty document and of a call that
rings elsewhere. So there is always one dialog, and whoever calls is busy from the first ring.
"""

from __future__ import annotations

from typing import Final
from xml.sax.saxutils import escape, quoteattr

from proxy.errors import BadMessage
from proxy.registrar.lookup import Target
from proxy.sip.uri import parse_uri
from proxy.subscriptions.user_calls import Part

DOCUMENT: Final = (
    '<?xml version="1.0"?>\n<dialog-info xmlns="urn:ietf:params:xml:ns:dialog-info" '
    'version="{}" state="full" entity={}>\n{}</dialog-info>\n'
)
DARK: Final = '<dialog id="0"><state>terminated</state></dialog>\n'
PIDF: Final = (
    '<?xml version="1.0"?>\n<presence xmlns="urn:ietf:params:xml:ns:pidf" '
    'xmlns:dm="urn:ietf:params:xml:ns:pidf:data-model" '
    'xmlns:rpid="urn:ietf:params:xml:ns:pidf:rpid" entity={}>\n{}</presence>\n'
)
TUPLE: Final = '<tuple id="phone"><status><basic>{}</basic></status>{}</tuple>\n'
CALLING: Final = (
    '<dm:person id="person"><rpid:activities><rpid:on-the-phone/></rpid:activities></dm:person>\n'
)


def document(watched: bytes, version: int, dialog: str) -> bytes:
    """The whole state of a user, as `application/dialog-info+xml`."""
    return DOCUMENT.format(version, attribute(watched), dialog).encode()


def dialog_of(part: Part | None, user: bytes, shows_callers: bool = False) -> str:
    """The one dialog in it; None: there is none.

    A caller's has no remote tag: else an answer would change what looks the same. Who is at the
    other side, and by which names the call could be taken, is told only where that is wanted.
    """
    if part is None:
        return DARK
    call, leg = part
    state = "early" if part.rings else "confirmed"
    if not shows_callers:
        direction = "initiator" if leg is None else "recipient"
        return (
            f'<dialog id="1" direction="{direction}">\n<state>{state}</state>\n'
            f"<local>{party(user)}</local>\n</dialog>\n"
        )
    if leg is None:
        tag, remote, direction = call.caller.tag, call.to_uri, 'direction="initiator"'
    else:
        tag, remote = leg.tag, call.mangled_from_uri or call.from_uri  # as the callee sees it
        direction = f'remote-tag={attribute(call.caller.tag)} direction="recipient"'
    return (
        f'<dialog id="{call.did}" call-id={attribute(call.call_id)} '
        f"local-tag={attribute(tag)} {direction}>\n<state>{state}</state>\n"
        f"<local>{party(user)}</local>\n<remote>{party(remote)}</remote>\n</dialog>\n"
    )


def presence_document(watched: bytes, state: str) -> bytes:
    """The same as `application/pidf+xml`, with what RFC 4480 adds."""
    return PIDF.format(attribute(watched), state).encode()


def presence_of(phones: list[Target], calls: list[Part]) -> str:
    """Whether somebody is there, away, or on the phone, which he is once he has answered."""
    if any(not part.rings for part in calls):
        return TUPLE.format("open", "<note>On the phone</note>") + CALLING
    is_there = any(phone.q >= 0 for phone in phones)  # below: it answers no pings
    return TUPLE.format("open" if is_there else "closed", "")


def party(uri: bytes) -> str:
    """One side of a call; some telephones show nothing but the display name."""
    try:
        user = parse_uri(uri).user
    except BadMessage:  # cut off, perhaps
        user = b""
    return (
        f"<identity display={attribute(user)}>{escape(text(uri))}</identity>"
        f"<target uri={attribute(uri)}/>"
    )


def attribute(value: bytes) -> str:
    """A value in quotes."""
    return quoteattr(text(value))


def text(value: bytes) -> str:
    """Bytes of a message as XML can hold them."""
    found = value.decode("utf-8", "replace")
    return found if found.isprintable() else "".join(filter(str.isprintable, found))
