"""Bit masks of the SIP methods in an Allow header, with OpenSIPS' values."""

from typing import Final

METHOD_BITS: Final = {
    "INVITE": 1,
    "CANCEL": 2,
    "ACK": 4,
    "BYE": 8,
    "INFO": 16,
    "OPTIONS": 32,
    "UPDATE": 64,
    "REGISTER": 128,
    "MESSAGE": 256,
    "SUBSCRIBE": 512,
    "NOTIFY": 1024,
    "PRACK": 2048,
    "REFER": 4096,
    "PUBLISH": 8192,
}
OTHER_METHOD_BIT: Final = 16384  # any method not in the table
ALL_METHODS_MASK: Final = 0xFFFF_FFFF  # no Allow header: all methods are allowed

_BIT_BY_METHOD_NAME: Final = {name.encode(): bit for name, bit in METHOD_BITS.items()}


def methods_mask(allow: bytes) -> int:
    """Convert the value of an Allow header to a bit mask of SIP methods. An empty value gives `ALL_METHODS_MASK`.

    Method names are case-sensitive (RFC 3261 §7.1).
    """
    mask = 0
    for name in allow.split(b","):
        method = name.strip()
        if method:
            mask |= _BIT_BY_METHOD_NAME.get(method, OTHER_METHOD_BIT)
    return mask or ALL_METHODS_MASK
