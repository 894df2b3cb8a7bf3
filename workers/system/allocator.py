"""Stands in for allocator.pyx in a server that runs as plain Python, with Python's allocator."""


def install() -> None:
    """Do nothing; the compiled module replaces the allocator for Python objects."""


def set_huge_pages(is_enabled: bool) -> None:
    """Do nothing; the compiled module chooses the page size for new memory."""


def release_unused_pages() -> None:
    """Do nothing; the compiled module returns its unused memory to the system."""
