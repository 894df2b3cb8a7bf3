"""The per-process limit on open files and connections."""

import resource


def raise_open_file_limit() -> None:
    """Raise the open-file limit to the hard limit; shells and systemd default to 1,024."""
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
