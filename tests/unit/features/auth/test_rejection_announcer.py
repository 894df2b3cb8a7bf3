"""Password guessing does not fill the other workers' inboxes."""

from __future__ import annotations

from unittest.mock import Mock, call

from proxy.features.auth.challenge_watch import RejectionAnnouncer
from proxy.limits.counters import REJECTIONS_NOT_ANNOUNCED


def test_announcements_beyond_the_limit_of_a_second_are_counted():
    announced, request = [], Mock()
    announcer = RejectionAnnouncer(announced.append)
    for second in [1] * 35 + [2]:
        request.worker.wall = second
        announcer.announce(request)
    assert len(announced) == 33
    assert request.worker.counters.add.mock_calls == [call(REJECTIONS_NOT_ANNOUNCED, 1)] * 3
