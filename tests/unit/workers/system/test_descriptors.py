"""Tests for the number of connections that the descriptor limit allows."""

import resource

from workers.settings.streams import max_connections_by_rlimit
from workers.system.descriptors import raise_open_file_limit


def test_soft_descriptor_limit_does_not_limit_connections():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 1_024), hard))
    try:
        assert max_connections_by_rlimit() == max(hard - 1_000, 100)
        raise_open_file_limit()
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (hard, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
