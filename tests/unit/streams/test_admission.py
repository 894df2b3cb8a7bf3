"""Connection admission forgets closed sources, because addresses outnumber memory."""

from proxy.streams.admission import ConnectionAdmission, ConnectionLimits


def test_a_source_is_counted_for_as_long_as_it_has_a_connection():
    admission = ConnectionAdmission(ConnectionLimits(9, 2, 9, lambda _: False, 0, 0, 0.0, 0.0))
    assert [admission.try_admit(7) for _ in range(3)] == [True, True, False]
    for left in ({7: 1}, {}):
        admission.release_connection(7)
        assert (admission.connection_count_by_source, admission.open_connection_count) == (left, len(left))
