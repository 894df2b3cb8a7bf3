"""NOTIFY bodies for BLF and presence: dialog-info (RFC 4235) and PIDF (RFC 3863).

Phones differ in how they display a document with several dialogs or with none, so a document always
has exactly one dialog. They also differ in how they display an outgoing call that is still ringing,
so a caller is shown as busy from the first ring.
"""

from __future__ import annotations

from html import escape  # xml.sax.saxutils would import an HTTP client
from typing import Final

from proxy.errors import BadMessage
from proxy.registrar.lookup import Target
from proxy.sip.uri import parse_uri
from proxy.subscriptions.user_calls import UserRoleInCall

_DIALOG_INFO_TEMPLATE: Final = (
    '<?xml version="1.0"?>\n<dialog-info xmlns="urn:ietf:params:xml:ns:dialog-info" '
    'version="{}" state="full" entity={}>\n{}</dialog-info>\n'
)
_IDLE_DIALOG_XML: Final = '<dialog id="0"><state>terminated</state></dialog>\n'
_PIDF_TEMPLATE: Final = (
    '<?xml version="1.0"?>\n<presence xmlns="urn:ietf:params:xml:ns:pidf" '
    'xmlns:dm="urn:ietf:params:xml:ns:pidf:data-model" '
    'xmlns:rpid="urn:ietf:params:xml:ns:pidf:rpid" entity={}>\n{}</presence>\n'
)
_PIDF_TUPLE_TEMPLATE: Final = '<tuple id="phone"><status><basic>{}</basic></status>{}</tuple>\n'
_ON_THE_PHONE_ACTIVITY: Final = (
    '<dm:person id="person"><rpid:activities><rpid:on-the-phone/></rpid:activities></dm:person>\n'
)


def dialog_info_document(watched_uri: bytes, version: int, dialog: str) -> bytes:
    """Build the `application/dialog-info+xml` body of a BLF NOTIFY, with a user's full dialog
    state. `watched_uri` is the user's URI, `version` is the document's version, and `dialog` is its
    `<dialog>` element.
    """
    return _DIALOG_INFO_TEMPLATE.format(version, _xml_attribute(watched_uri), dialog).encode()


def build_dialog_info_element(
    user_role_in_call: UserRoleInCall | None, user: bytes, include_remote_party: bool = False
) -> str:
    """Return the `<dialog>` element for a user's call, or a terminated one if there is no call.

    `user_role_in_call` is the call and the user's part in it, or None. The remote party and the
    identifiers needed for call pickup are included only if `include_remote_party` is True.

    If the user is the caller, the element has no remote tag. That tag becomes known only when the
    callee answers, and adding it would change the document and cause another NOTIFY.
    """
    if user_role_in_call is None:
        return _IDLE_DIALOG_XML
    call, leg = user_role_in_call
    state = "early" if user_role_in_call.is_ringing else "confirmed"
    if not include_remote_party:
        direction = "initiator" if leg is None else "recipient"
        return (
            f'<dialog id="1" direction="{direction}">\n<state>{state}</state>\n'
            f"<local>{build_dialog_info_party_xml(user)}</local>\n</dialog>\n"
        )
    if leg is None:
        tag, remote, direction = call.caller.tag, call.to_uri, 'direction="initiator"'
    else:
        tag, remote = leg.tag, call.mangled_from_uri or call.from_uri  # as the callee sees it
        direction = f'remote-tag={_xml_attribute(call.caller.tag)} direction="recipient"'
    return (
        f'<dialog id="{call.did.decode()}" call-id={_xml_attribute(call.call_id)} '
        f"local-tag={_xml_attribute(tag)} {direction}>\n<state>{state}</state>\n"
        f"<local>{build_dialog_info_party_xml(user)}</local>\n<remote>"
        f"{build_dialog_info_party_xml(remote)}</remote>\n</dialog>\n"
    )


def presence_document(watched_uri: bytes, state: str) -> bytes:
    """Build the `application/pidf+xml` body of a presence NOTIFY, with RPID (RFC 4480).
    `watched_uri` is the user's URI, and `state` is the XML fragment from `presence_state`.
    """
    return _PIDF_TEMPLATE.format(_xml_attribute(watched_uri), state).encode()


def presence_state(bindings: list[Target], calls: list[UserRoleInCall]) -> str:
    """Return the PIDF content that describes a user's presence.

    It is "on the phone" if any of `calls` is not merely ringing at the user. Otherwise it is "open"
    if one of `bindings` is reachable, and "closed" if none is.
    """
    if any(not role.is_ringing for role in calls):
        return _PIDF_TUPLE_TEMPLATE.format("open", "<note>On the phone</note>") + _ON_THE_PHONE_ACTIVITY
    # a negative q means that it fails its NAT pings
    is_registered = any(phone.q >= 0 for phone in bindings)
    return _PIDF_TUPLE_TEMPLATE.format("open" if is_registered else "closed", "")


def build_dialog_info_party_xml(party_uri: bytes) -> str:
    """Return the dialog-info `<identity>` and `<target>` elements for a party's URI. A display name
    is included, because some phones show nothing else.
    """
    try:
        user = parse_uri(party_uri).user
    except BadMessage:  # possibly truncated
        user = b""
    return (
        f"<identity display={_xml_attribute(user)}>{escape(_xml_text(party_uri), quote=False)}</identity>"
        f"<target uri={_xml_attribute(party_uri)}/>"
    )


def _xml_attribute(value: bytes) -> str:
    """Return a value as a quoted XML attribute."""
    return '"' + escape(_xml_text(value), quote=False).replace('"', "&quot;") + '"'


def _xml_text(value: bytes) -> str:
    """Decode bytes from a SIP message for XML, dropping unprintable characters."""
    text = value.decode("utf-8", "replace")
    return text if text.isprintable() else "".join(filter(str.isprintable, text))
