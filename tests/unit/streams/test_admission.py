"""Connection admission forgets closed sources, because addresses outnumber memory."""

from proxy.streams.admission import Admission, Bounds


def test_a_source_is_counted_for_as_long_as_it_has_a_connection():
    admission = Admission(Bounds(9, 2, 9, lambda _: False, 0, 0, 0.0, 0.0))
    assert [admission.enter(7) for _ in range(3)] == [True, True, False]
    for left in ({7: 1}, {}):
        admission.leave(7)
        assert (admission.by_source, admission.open) == (left, len(left))
