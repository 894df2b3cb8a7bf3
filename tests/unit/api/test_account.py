"""Tests for the account of a call in CDRs, history and traces, also for anonymous callers."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.billing.ended_call import build_call_history_entry
from proxy.dialog.encoding.decoded import DialogRecord, decode_dialog_record
from proxy.shm.event_file import MIN_FILE_BYTES
from proxy.shm.history import CallAndRegistrationHistory
from sipherd.testing.fake_worker import Sent
from sipherd.testing.policy_kit import PolicyKit, credentials
from tests.support.calls.bench import with_policy
from tests.support.features.gateway_calls import callee_sends

EXAMPLES = Path(__file__).parents[3] / "conf"
BOB, WITHHELD = "sip:bob@example.com", "sip:anonymous@anonymous.invalid"
ALICE = {"alice": "pw"}
PREFERRED = {"P-Preferred-Identity": "<sip:alice@example.com>", "Privacy": "id"}


def record_of(kit: PolicyKit) -> DialogRecord:
    """Return the record of the only call."""
    ((key, payload),) = kit.world.worker.dialog_tracker.store.table.scan(0, 100)[0]
    return decode_dialog_record(key, payload)


def kit_of(script: str, **options: object) -> PolicyKit:
    return with_bob(PolicyKit(EXAMPLES / script, profiles=[], **options))


def with_bob(kit: PolicyKit) -> PolicyKit:
    kit.register(BOB, "sip:bob@192.0.2.2:5060")
    return kit


def call_anonymously(kit: PolicyKit) -> Sent:
    """Place an anonymous call that authenticates as alice; return the last message sent."""
    (datagram,) = kit.request("INVITE", BOB, caller=WITHHELD, headers=PREFERRED)
    line = credentials(datagram.message, "INVITE", BOB, "alice", "pw")
    signed = dict([line.split(": ", 1)])
    return kit.request("INVITE", BOB, caller=WITHHELD, headers=PREFERRED | signed)[-1]


@pytest.mark.parametrize("script", ["routing.py", "examples/residential.py"])
def test_account_of_caller_with_own_from(script):
    kit = kit_of(script, users={"alice": "pw"})
    kit.request("INVITE", BOB, password="pw")
    record = record_of(kit)
    assert build_cdr(record)["account"] == "alice@example.com"
    assert record.caller_account == b"", "not stored, because it equals the From URI"


@pytest.mark.parametrize("script", ["routing.py", "examples/residential.py"])
def test_account_of_anonymous_caller(script):
    kit = kit_of(script, users={"alice": "pw"})
    kit.answer(call_anonymously(kit), 200)
    record = record_of(kit)
    assert b"alice" not in record.from_uri
    assert build_cdr(record)["account"] == "alice@example.com"
    history = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
    history.add(build_call_history_entry(record))
    assert [event.user for event in history.search(b"alice", 9)] == [b"alice@example.com"]


def test_account_of_rejected_anonymous_caller(tmp_path):
    kit = with_policy(tmp_path, "if await request.authorize(): request.reply(403)", users=ALICE)
    assert call_anonymously(kit).message.status == 403
    assert [history_event.user for history_event in kit.world.worker.log.history_events] == [b"alice@example.com"]


def test_p_preferred_identity_takes_precedence_over_other_headers(tmp_path):
    kit = with_policy(tmp_path, "request.reply(480 if request.is_from_us else 403)")
    headers = {"Remote-Party-ID": "<sip:c@x.org>", "P-Asserted-Identity": "<sip:b@x.org>"} | PREFERRED
    (response,) = kit.request("INVITE", BOB, caller=WITHHELD, headers=headers)
    assert response.message.status == 480


def test_account_is_set_if_dialog_is_created_before_authentication(tmp_path):
    policy = "request.create_dialog()\nif await request.authorize(): request.relay(request.lookup())"
    kit = with_bob(with_policy(tmp_path, policy, profiles=[], users={"alice": "pw"}))
    kit.answer(call_anonymously(kit), 200)
    dialog_records = [decode_dialog_record(*row) for row in kit.world.worker.dialog_tracker.store.table.scan(0, 100)[0]]
    (account,) = [build_cdr(dialog_record)["account"] for dialog_record in dialog_records if dialog_record.answered_ms]
    assert account == "alice@example.com"


def test_in_dialog_authentication_does_not_change_account(tmp_path):
    policy = "known = request.dialog\nif await request.authorize():\n    request.record_route()\n"
    policy += "    request.relay(None if request.in_dialog else request.lookup())"
    users = {"alice": "pw", "bob": "pw"}
    kit = with_bob(with_policy(tmp_path, policy, profiles=[], users=users))
    invite = kit.request("INVITE", BOB, password="pw")[-1]
    kit.follow_up(kit.answer(invite, 200)[-1], "ACK")
    (sent_message,) = callee_sends(kit, invite, "INVITE", 1)
    line = credentials(sent_message.message, "INVITE", "sip:alice@192.0.2.1:5060", "bob", "pw")
    again = callee_sends(kit, invite, "INVITE", 2, f"{line}\n")[-1]
    assert again.message.method == "INVITE"
    assert build_cdr(record_of(kit))["account"] == "alice@example.com"


@pytest.mark.parametrize(
    ("method", "www", "status"),
    [("REGISTER", None, 401), ("REGISTER", False, 407), ("MESSAGE", None, 407), ("MESSAGE", True, 401)],
)
def test_policy_chooses_401_or_407(tmp_path, method, www, status):
    kit = with_policy(tmp_path, f"await request.authorize(www={www})", users={"alice": "pw"})
    assert kit.request(method, BOB)[-1].message.status == status


@pytest.mark.parametrize(("own", "status"), [(True, 403), (False, 299)])
def test_policy_may_allow_any_from_identity(tmp_path, own, status):
    policy = f"if await request.authorize(check_user={own}):\n    request.reply(299)"
    kit = with_policy(tmp_path, policy, users={"alice": "pw"})
    (datagram,) = kit.request("MESSAGE", BOB, caller="sip:sales@example.com")
    line = credentials(datagram.message, "MESSAGE", BOB, "alice", "pw")
    (response,) = kit.request("MESSAGE", BOB, caller="sip:sales@example.com", headers=dict([line.split(": ", 1)]))
    assert response.message.status == status


def test_third_party_register_for_local_user_is_challenged(tmp_path):
    """The challenge does not depend on the From identity."""
    kit = kit_of("routing.py", users={"alice": "pw"})
    contact = {"Contact": "<sip:eve@192.0.2.66>"}
    options = {"caller": "sip:eve@elsewhere.example", "to": BOB, "headers": contact}
    assert kit.request("REGISTER", "sip:example.com", **options)[-1].message.status == 401


def test_account_of_caller_using_an_alias():
    kit = kit_of("routing.py", users={"alice": "pw"})
    kit.users.aliases["sip:4930111@example.com"] = "sip:alice@example.com"
    number = "sip:4930111@example.com"
    (datagram,) = kit.request("INVITE", BOB, caller=number)
    line = credentials(datagram.message, "INVITE", BOB, "alice", "pw")
    kit.request("INVITE", BOB, caller=number, headers=dict([line.split(": ", 1)]))
    event = build_call_history_entry(record_of(kit))
    assert (event.user, event.account) == (b"4930111@example.com", b"alice@example.com")
    assert type(event).decode(event.encode()) == event
    assert all(event.matches_search(text) for text in (b"alice", b"4930111", b"alice@example.com"))


def test_alias_is_resolved_after_earlier_check_of_request_uri(tmp_path):
    body = "if request.is_for_us and await request.alias_lookup(): request.relay(request.lookup())"
    kit = with_bob(with_policy(tmp_path, body, users={}))
    kit.users.aliases["sip:4930111@example.com"] = BOB
    assert kit.request("INVITE", "sip:4930111@example.com")[-1].to.host == b"192.0.2.2"


def test_account_is_empty_without_authentication():
    kit = kit_of("routing.py")
    kit.request("INVITE", BOB)
    assert build_cdr(record_of(kit))["account"] == ""
