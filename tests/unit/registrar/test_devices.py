"""Which registration continues a device, and which belongs to another one."""

from __future__ import annotations

import pytest

from proxy.registrar.binding import Binding
from proxy.registrar.devices import arrival_time_ms, find_device, record_moves
from proxy.registrar.layout import MOVES_FIELD, REGISTERED_FROM_HOSTS_FIELD

CONTACT = b"sip:bob@10.0.0.2"


def binding_at(port, **fields):
    binding = Binding(CONTACT)
    binding.received, binding.replication_version = b"192.0.2.1:%d" % port, port
    for name, value in ({"call_id": b"first"} | fields).items():
        setattr(binding, name, value)
    return binding


@pytest.mark.parametrize(
    ("before", "after", "is_same"),
    [
        ({}, {}, True),
        ({}, {"call_id": b"second"}, False),
        ({"instance": b"<urn:A>"}, {"instance": b"<urn:a>", "call_id": b"second"}, True),
        ({"instance": b"<urn:a>"}, {"instance": b"<urn:b>"}, False),
        ({"instance": b"<urn:a>"}, {}, False),
        ({"instance": b"<urn:a>", "reg_id": 1}, {"instance": b"<urn:a>", "reg_id": 2}, False),
        ({"path": b"<sip:edge;lr>"}, {}, False),
        ({"optional_fields": {REGISTERED_FROM_HOSTS_FIELD: b"198.51.100.6"}}, {}, False),
    ],
)
def test_former_address_leads_only_to_the_same_device(before, after, is_same):
    old, new = binding_at(1, **before), binding_at(2, **after)
    record_moves([old], [new], 5_000)
    assert find_device([new], old.received, CONTACT) is (new if is_same else None)
    assert arrival_time_ms(new) == (5_000 if is_same else 0)


def test_binding_keeps_only_its_last_six_addresses():
    binding = binding_at(1)
    for port in range(2, 21):
        record_moves([binding], [binding := binding_at(port)], port)
    known = [port for port in range(1, 21) if find_device([binding], binding_at(port).received, CONTACT)]
    assert known == [*range(14, 21)]


@pytest.mark.parametrize("value", [b"", b" ", b"x y", b"\xff\x00"])
def test_damaged_field_names_no_address(value):
    binding = binding_at(2, optional_fields={MOVES_FIELD: value})
    assert (find_device([binding], binding_at(1).received, CONTACT), arrival_time_ms(binding)) == (None, 0)
