"""The imports that policies and their tests contain: these lines go on working."""

import copy

import pytest

LINES = [
    "from proxy.dialog.validation import Validity",
    "from proxy.registrar.lookup import target_for",
    "from proxy.routing.reply import Reply",
    "from proxy.routing.request import Policy, Request",
    "from proxy.sip.header_ids import CONTACT",
    "from proxy.sip.headers import parse_contacts",
    "from proxy.sip.message import Message",
    "from proxy.sip.uri import parse_uri, uri_with",
    "from workers.policy_kit import CALLER, PolicyKit",
]


@pytest.mark.parametrize("line", LINES)
def test_policies_find_what_they_import(line):
    exec(line, {})


def test_there_is_one_request_class():
    from proxy.api import request as place
    from proxy.routing.request import Request

    assert Request is place.Request


def test_policies_may_copy_a_target():
    from proxy.registrar.lookup import target_for

    assert copy.copy(target_for(b"sip:a@b")).uri == b"sip:a@b"
