"""Fast-path check for the port and transport that many phones append to their AoR."""

from libc.string cimport memcmp

from proxy.sip.grammar cimport Bytes


cdef inline bint is_port_transport_suffix(Bytes p, int offset, int end) noexcept:
    """Return True if only an optional ":5060" and an optional ";transport=" follow the host."""
    if end - offset >= 5 and memcmp(p + offset, b":5060", 5) == 0:
        offset += 5
    if end - offset > 11 and memcmp(p + offset, b";transport=", 11) == 0:
        offset += 11
        while offset < end and c"a" <= p[offset] | 32 <= c"z":
            offset += 1
    return offset == end
