"""Tests for dialog-info documents and the NOTIFY that carries them."""

from __future__ import annotations

from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.dialog.encoding.decoded import DialogRecord, LegRecord
from proxy.dialog.legs.local_requests import in_dialog_destination_of
from proxy.registrar.binding import Binding
from proxy.subscriptions.notification import Notification
from proxy.subscriptions.notify_bodies import (
    build_dialog_info_element,
    build_dialog_info_party_xml,
    dialog_info_document,
)
from proxy.subscriptions.subscriptions import (
    EVENT_FIELD,
    LOCAL_TAG_FIELD,
    WATCHED_URI_FIELD,
    WATCHER_URI_FIELD,
    subscription_id,
)
from proxy.subscriptions.user_calls import UserRoleInCall
from tests.support.calls.dialog_views import view_of

INFO = "{urn:ietf:params:xml:ns:dialog-info}"


@pytest.mark.parametrize("calls", [True, False])
@given(name=st.binary(max_size=30))
def test_dialog_info_is_valid_xml_for_any_user_name(calls, name):
    call = view_of(DialogRecord(b"id\0from", from_uri=b"sip:1@x", to_uri=b"sip:2@x", callees=[LegRecord(b"to")]))
    part = UserRoleInCall(call, None if calls else call.callees[0])
    for shows_callers in (True, False):
        text = dialog_info_document(b"sip:" + name, 7, build_dialog_info_element(part, b"sip:" + name, shows_callers))
        (dialog,) = ElementTree.fromstring(text)
        assert dialog.get("direction") == ("initiator" if calls else "recipient")
        other = dialog.findtext(f"{INFO}remote/{INFO}identity")
        assert other == (("sip:2@x" if calls else "sip:1@x") if shows_callers else None)


@pytest.mark.parametrize(("uri", "display_name"), [(b"sip:102@x", "102"), (b"sip:102@", "")])
def test_display_name_is_user_part_unless_uri_is_truncated(uri, display_name):
    assert build_dialog_info_party_xml(uri).startswith(f'<identity display="{display_name}">{uri.decode()}</identity>')


@pytest.mark.parametrize(
    ("event", "left", "kind", "state"),
    [
        (b"dialog;id=7", 1, b"dialog-info", b"active;expires=1"),
        (b"dialog", 86_400, b"dialog-info", b"active;expires=86400"),
        (b"presence", 0, b"pidf", b"terminated;reason=timeout"),
    ],
)
def test_notify_headers_match_subscription(event, left, kind, state):
    watcher = Binding(b"sip:104@192.0.2.4", b"call", 1)
    watcher.instance, watcher.path = subscription_id(b"call", b"theirs"), b"<sip:192.0.2.9;lr>"
    watcher.socket = b"udp:192.0.2.1:5060"
    watcher.optional_fields = {
        EVENT_FIELD: event,
        LOCAL_TAG_FIELD: b"ours",
        WATCHED_URI_FIELD: b"sip:desk@x",
        WATCHER_URI_FIELD: b"sip:104@x",
    }
    notice = Notification.decode(Notification(b"102@x", watcher, 7, left, "<xmlé/>".encode()).encode())
    lines = (
        b"NOTIFY sip:104@192.0.2.4 SIP/2.0",
        b"Via: v",
        b"Max-Forwards: 70",
        b"Route: <sip:192.0.2.9;lr>",
        b"From: <sip:desk@x>;tag=ours",
        b"To: <sip:104@x>;tag=theirs",
        b"Call-ID: call",
        b"CSeq: 7 NOTIFY",
        b"Contact: <sip:102@192.0.2.1>",
        b"Event: " + event,
        b"Subscription-State: " + state,
        b"Content-Type: application/%b+xml" % kind,
        b"Content-Length: 8",
        b"",
        "<xmlé/>".encode(),
    )
    routing = in_dialog_destination_of(notice.watcher.contact, notice.watcher.path, notice.watcher.received)
    assert notice.build_request(routing, "NOTIFY", b"Via: v\r\n", b"192.0.2.1") == b"\r\n".join(lines)
    assert (routing.next_hop, notice.watcher.socket) == (b"sip:192.0.2.9;lr", watcher.socket)
    watcher.path, watcher.received = b"", b"203.0.113.9:4000"
    nearer = Notification(b"102@x", watcher, 7, left, b"")
    assert (
        in_dialog_destination_of(nearer.watcher.contact, nearer.watcher.path, nearer.watcher.received).next_hop
        == b"sip:203.0.113.9:4000"
    ), "the watcher is behind NAT"
