"""How many files and connections a process may have open."""

import resource


def allow_descriptors() -> None:
    """Take as many as we may have: what a shell or systemd begins with is 1,024."""
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
