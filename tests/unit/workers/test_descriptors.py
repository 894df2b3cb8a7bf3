"""Tests for the number of connections that the descriptor limit allows."""

import resource

from workers.settings.streams import possible_connections
from workers.system.descriptors import allow_descriptors


def test_soft_descriptor_limit_does_not_limit_connections():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 1_024), hard))
    try:
        assert possible_connections() == max(hard - 1_000, 100)
        allow_descriptors()
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (hard, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
