"""Explains why sipherd cannot run on a platform, before the compiler or the dynamic linker fails there."""

from typing import Final

_MIN_GLIBC: Final = (2, 30)  # pthread_mutex_clocklock, for the locks of the shared tables


def unsupported_platform_message(
    system: str, libc: tuple[str, str], max_size: int, byte_order: str, is_free_threaded: bool
) -> str:
    """Return what this platform lacks, or "" if it is supported.

    The first four arguments are `sys.platform`, `platform.libc_ver()`, `sys.maxsize` and `sys.byteorder`.
    """
    if system != "linux":
        return f"sipherd needs Linux, but this is {system}. Use a virtual machine."
    name, version = libc
    if name != "glibc" or tuple(map(int, version.split(".")[:2])) < _MIN_GLIBC:
        found = f"glibc {version}" if name == "glibc" else "another C library, such as musl"
        return (
            f"sipherd needs glibc {_MIN_GLIBC[0]}.{_MIN_GLIBC[1]} or newer, but this system has {found}. "
            "Use the container image; see docs/install.md."
        )
    if max_size < 1 << 32 or byte_order != "little":
        return "sipherd needs a 64-bit little-endian system, such as x86-64 or ARM64."
    if is_free_threaded:
        return "sipherd needs the standard build of Python, but this one is free-threaded."
    return ""
