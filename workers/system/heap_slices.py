"""The plain Python substitute for heap_slices.pyx. Without slices, old objects need a full collection."""


def locate_old_generation() -> bool:
    """Return False, because plain Python cannot reach the garbage collector's lists."""
    return False


def rejuvenate_oldest_objects() -> int:
    """Return 0, the number of old objects that the next collection of young objects will examine."""
    return 0
