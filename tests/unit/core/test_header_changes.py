"""Tests for combining several policy changes to one header."""

from __future__ import annotations

from proxy.core.header_changes import HeaderChanges, change_body, contact_uri_set_by_policy
from proxy.core.local_names import ServerIdentity
from proxy.limits.bounds import MAX_DIALOG_CONTACT_BYTES
from proxy.sip.body import with_body
from proxy.sip.header_ids import CONTACT, CONTENT_TYPE
from tests.support.calls.bench import CALLER, request


def test_last_value_set_becomes_first_header_line():
    changes = HeaderChanges(request(headers="Contact: <sip:a>|m: <sip:b>"))
    changes.replace(b"Contact", b"<sip:c>")
    assert (changes.new_header_value(CONTACT), changes.values_after_changes(b"m")) == (b"<sip:c>", [b"<sip:c>"])
    changes.remove(b"Contact")
    changes.add(b"m", b"<sip:d>")
    assert (changes.new_header_value(CONTACT), changes.values_after_changes(b"Contact")) == (b"<sip:d>", [b"<sip:d>"])


def test_content_type_given_with_body_overrides_added_header():
    changes = HeaderChanges(request())
    changes.add(b"Content-Type", b"text/html")
    changed = change_body(changes.message, changes, b"plain", b"text/plain")
    assert (changed.headers(CONTENT_TYPE), changes.added_lines()) == ([b"text/plain"], b"")


def test_contact_too_long_for_dialog_record_is_not_stored():
    changes, identity = HeaderChanges(request()), ServerIdentity([CALLER], ())
    longest = b"sip:a@b;".ljust(MAX_DIALOG_CONTACT_BYTES, b"x")
    for uri, stored in ((longest, longest), (longest + b"x", b"")):
        changes.replace(b"Contact", b"<%b>" % uri)
        assert contact_uri_set_by_policy(changes, identity) == stored


def test_replaced_body_does_not_count_against_size_limit():
    message = with_body(request(), b"a" * 40_000, b"text/plain")
    assert change_body(message, HeaderChanges(message), b"b" * 40_000, b"").body == b"b" * 40_000
