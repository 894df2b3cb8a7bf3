"""The plain Python substitute for allocator.pyx, sipherd's own memory allocator. Its functions do
nothing, so Python's default allocator stays in use.
"""


def install_object_allocator() -> None:
    """Do nothing in plain Python. The compiled version in allocator.pyx installs sipherd's own
    memory allocator for Python objects.
    """


def set_huge_pages(is_enabled: bool) -> None:
    """Do nothing in plain Python. The compiled version in allocator.pyx turns huge pages on or off
    for newly allocated memory.
    """


def release_unused_pages() -> None:
    """Do nothing in plain Python. The compiled version in allocator.pyx returns the allocator's
    unused memory to the operating system.
    """
