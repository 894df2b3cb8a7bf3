"""`DialogView` and `Party` read and write the same bytes as the decoded record."""

from dataclasses import fields

import pytest

from proxy.dialog.encoding.decoded import DialogRecord, LegRecord
from proxy.dialog.view import DialogView, Party
from tests.support.calls.dialog_views import view_of

# the decoded field of the callee and, if the leg holds it, that of the caller
LEG_FIELDS = {
    "address": ("destination", ""),
    "cseq": ("cseq", "caller_cseq"),
    "own_cseq": ("proxy_cseq_to_callee", "proxy_cseq_to_caller"),
    "shift_base": ("caller_cseq_at_last_proxy_request", "callee_cseq_at_last_proxy_request"),
    "prior_shift": ("previous_cseq_offset_to_callee", "previous_cseq_offset_to_caller"),
    **{name: (name, name) for name in ("state", "flags", "answered_at_ms", "ended_at_ms", "end_reason")},
}


def stored_fields(view_class):
    return [name for name, item in vars(view_class).items() if type(item).__name__ in ("_Number", "_Text", "_Optional")]


@pytest.fixture
def record():
    return view_of(DialogRecord(b"call\0a", callees=[LegRecord(b"b1"), LegRecord(b"b2"), LegRecord(b"b3")])).record()


def assign(view, name):
    value = b"changed" if isinstance(getattr(view, name), bytes) else 3
    setattr(view, name, value)
    assert getattr(view, name) == value
    return value


@pytest.mark.parametrize("name", sorted({*stored_fields(DialogView)} - {"size", "encoded_variables"}))
def test_field_of_a_call_changes_only_itself(record, name):
    view = view_of(record)
    value = assign(view, name)
    changed = {item.name for item in fields(record) if getattr(view.record(), item.name) != getattr(record, item.name)}
    assert changed - {"caller"} == {name}
    assert getattr(view.record(), name) == value


@pytest.mark.parametrize("is_caller", [False, True])
@pytest.mark.parametrize("name", stored_fields(Party))
def test_field_of_a_party_changes_only_itself(record, name, is_caller):
    view = view_of(record)
    value = assign(view.find_party(b"b2", is_caller), name)
    if in_leg := LEG_FIELDS.get(name, (name, ""))[is_caller]:
        setattr(record.callees[1], in_leg, value)
    elif name == "address":
        record.source = value
    else:
        setattr(record.caller, name, value)
    assert view.record() == view_of(record).record()


def test_number_that_does_not_fit_is_rejected(record):
    view = view_of(record)
    with pytest.raises(OverflowError):
        view.end_code = 1 << 16
    assert view.record() == record
