"""The messages of traced calls that are stored for the console."""

from __future__ import annotations

import pytest

from proxy.errors import ShmError
from proxy.shm.event_file import MIN_FILE_BYTES
from proxy.tracing.message_store import TracedMessage, TracedMessageStore


def test_latest_messages_of_a_call_are_stored_until_purged():
    store = TracedMessageStore.create(None, MIN_FILE_BYTES)
    for at_us in range(1, 9):
        call_id = b"1@a.example" if at_us % 2 else b"1@b.example"
        store.store(TracedMessage(at_us, b"192.0.2.1:5060", b"192.0.2.2:5060", call_id, b"INVITE"))
    assert [message.timestamp_us for message in store.messages_for_call(b"1@a.example", 3)] == [3, 5, 7]
    store.delete_older_than(5, 100)
    assert [message.timestamp_us for message in store.messages_for_call(b"1@a.example", 3)] == [5, 7]
    store.delete_older_than(9, 1)
    assert [message.timestamp_us for message in store.messages_for_call(b"1@a.example", 3)] == [7]


def test_long_message_is_truncated():
    store = TracedMessageStore.create(None, MIN_FILE_BYTES)
    store.store(TracedMessage(1, b"192.0.2.1:5060", b"192.0.2.2:5060", b"x" * 300, b"I" * 9_000))
    sides = b"192.0.2.1:5060", b"192.0.2.2:5060"
    assert store.messages_for_call(b"x" * 300, 3) == [TracedMessage(1, *sides, b"x" * 255, b"I" * 8_192)]
    with pytest.raises(ShmError):
        TracedMessage.decode(b"cut off")


def test_call_is_found_among_many_with_a_similar_call_id():
    store = TracedMessageStore.create(None, MIN_FILE_BYTES)
    for at_us in range(300):
        store.store(TracedMessage(at_us, b"a:1", b"b:1", b"1@%d.example" % at_us, b"BYE"))
    assert [traced_message.timestamp_us for traced_message in store.messages_for_call(b"1@0.example", 3)] == [0]
