"""Fast path for a registration refresh, in one pass over the datagram and the stored record.

Nearly every REGISTER only extends a phone's single binding. `FastRefresh.try_refresh` compares the
datagram with the record in place and writes the new times. In any other case it gives up without
changing anything, and the general code in save.py handles the request.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.string cimport memcmp, memcpy

from proxy.registrar.domains cimport Domains
from proxy.registrar.record cimport contact_lines, copy_with_refreshed_binding
from proxy.registrar.rules cimport RegistrarRules
from proxy.shm.packed cimport get_u16, get_u32, get_u64
from proxy.shm.table cimport SharedHashTable
from proxy.sip.address cimport Address
from proxy.sip.grammar cimport Bytes, find_byte, scan_number
from proxy.sip.message cimport Message
from proxy.sip.uri cimport uri_slice_has_host
from proxy.sip.fast_address cimport is_port_transport_suffix
from proxy.sip.values cimport scan_name_addr
from proxy.versions.hlc cimport HybridClock

from proxy.errors import BadMessage
from proxy.limits import bounds
from proxy.registrar import layout
from proxy.sip import header_ids

cdef int ALLOW = header_ids.ALLOW
cdef int CONTACT = header_ids.CONTACT
cdef int EXPIRES = header_ids.EXPIRES
cdef int PATH = header_ids.PATH
cdef int REQUIRE = header_ids.REQUIRE
cdef int USER_AGENT = header_ids.USER_AGENT
cdef int VIA = header_ids.VIA
cdef int HEADER_BYTES = layout.HEADER_BYTES
cdef int BINDING_BYTES = layout.BINDING_HEADER_BYTES
cdef int AT_EXPIRES = layout.EXPIRES_OFFSET
cdef int AT_CSEQ = layout.CSEQ_OFFSET
cdef int AT_REG_ID = layout.REG_ID_OFFSET
cdef int AT_STRINGS = layout.STRINGS_START_OFFSET
cdef int AT_FLAGS = layout.FLAGS_OFFSET
cdef int AT_LENGTHS = layout.STRING_LENGTHS_OFFSET
cdef int CALL_ID = layout.CALL_ID_INDEX
cdef int FORMAT = layout.FORMAT_VERSION
cdef int REMOVED = layout.TOMBSTONE_FLAG
cdef int STRING_COUNT = layout.BINDING_STRING_COUNT
cdef int AGENT_BYTES = bounds.MAX_USER_AGENT_BYTES
cdef unsigned int ALL_METHODS = 0xFFFFFFFF
cdef long long MAX_NUMBER = 2_000_000_000  # upper limit for a requested expiry and for reg-id


cdef inline bint has_zero_port(Bytes p, int start, int end) noexcept:
    """Return True if the byte range contains ":0", as a port 0 does."""
    cdef int at = find_byte(p, start, end, c":") + 1
    while 0 < at < end:
        if p[at] == c"0":
            return True
        at = find_byte(p, at, end, c":") + 1
    return False


cdef inline bint match_next_string(
    Bytes stored, int field, Py_ssize_t *at, Bytes p, Py_ssize_t size
) noexcept:
    """Return True if the binding's stored string number `field` equals the `size` bytes at `p`.

    `at` is the string's offset in the record, and is advanced to the next string.
    """
    cdef Py_ssize_t start = at[0]
    at[0] += get_u16(stored, HEADER_BYTES + AT_LENGTHS + 2 * field)
    return at[0] - start == size and memcmp(stored + start, p, size) == 0


cdef inline bint is_newer_request(Bytes stored, Py_ssize_t *at, Message message) noexcept:
    """Return True if a REGISTER is newer than the stored one; advance `at` past the Call-ID.

    A rebooted phone has a new Call-ID, which is accepted if it has the same length as the old one.
    """
    cdef Py_ssize_t start = at[0]
    cdef Py_ssize_t size = PyBytes_GET_SIZE(message.call_id)
    at[0] += get_u16(stored, HEADER_BYTES + AT_LENGTHS + 2 * CALL_ID)
    return at[0] - start == size and (
        message.cseq > get_u32(stored, HEADER_BYTES + AT_CSEQ)
        or memcmp(stored + start, PyBytes_AS_STRING(message.call_id), size) != 0
    )


cdef inline void put_call_id(bytes record, bytes call_id) noexcept:
    """Overwrite the Call-ID with one of equal length, in a record that is not yet shared."""
    cdef char *p = PyBytes_AS_STRING(record)
    cdef Py_ssize_t at = get_u32(<Bytes>p, HEADER_BYTES + AT_STRINGS)
    cdef int field
    for field in range(CALL_ID):
        at += get_u16(<Bytes>p, HEADER_BYTES + AT_LENGTHS + 2 * field)
    memcpy(p + at, PyBytes_AS_STRING(call_id), PyBytes_GET_SIZE(call_id))


cdef inline bint via_matches_source(Message message, Address source) noexcept:
    """Return True if the topmost Via names the request's source host."""
    cdef int at = message.via_offsets[2]
    cdef Py_ssize_t size = PyBytes_GET_SIZE(source.host)
    return message.via_offsets[3] - at == size and (
        memcmp((<Bytes>message.data) + at, PyBytes_AS_STRING(source.host), size) == 0
    )


cdef inline bint uses_source_address(Message message, Address source) noexcept:
    """Return True if a phone must be reached at its source address (NAT) or by its connection."""
    return source.transport != 0 or not via_matches_source(message, source)


@cython.final
cdef class FastRefresh:
    def __init__(self):
        self.aor = self.home = self.allow = b""
        self.homes = {}
        self.conflicts = 0

    cdef bytes try_refresh(
        self, SharedHashTable table, Message message, Address source, bytes listener, long long now,
        long long now_ms, RegistrarRules rules, HybridClock clock
    ):
        """Refresh a binding and return the Contact line for the 200.

        Return None, with nothing changed, if the general code must handle the request.
        """
        cdef Bytes p = message.data
        cdef Bytes stored
        cdef int out[24]
        cdef int index = message._first_line_by_header_id[CONTACT] - 1
        cdef long long wish = rules.default_expires
        cdef long long until
        cdef unsigned long long stamp
        cdef unsigned int methods
        cdef bytes key, payload, record
        cdef bint hidden = uses_source_address(message, source)
        cdef int q = -1
        if rules.match_call_id or not self.is_simple_register(message, source):
            return None
        key = self.simple_aor(message, rules.domains)
        if key is None:
            return None
        try:
            if scan_name_addr(p, message.value_start[index], message.value_end[index], out) != (
                message.value_end[index]
            ):
                return None
        except BadMessage:
            return None
        if out[12] >= 0:
            wish = scan_number(p, out[12], out[13], MAX_NUMBER)
        elif message._first_line_by_header_id[EXPIRES]:
            index = message._first_line_by_header_id[EXPIRES] - 1
            wish = scan_number(p, message.value_start[index], message.value_end[index], MAX_NUMBER)
        if out[10] >= 0:
            if out[11] - out[10] != 3 or memcmp(p + out[10], b"1.0", 3) != 0:
                return None
            q = 1000
        # A contact whose host is not the source may be behind a NAT or use a host name.
        if (
            wish <= 0
            or rules.is_too_brief(wish)
            or (not hidden and not uri_slice_has_host(p, out[2], out[3], source.host))
            or has_zero_port(p, out[2] + 4, out[3])
            # registered before push was enabled, so its token must still be parsed
            or (rules.push is not None and b";pn-" in p[out[2] : out[3]])
        ):
            return None
        payload = table.read(key)
        if payload is None:
            return None
        stamp = table.last_read_commit_stamp
        stored = payload
        if (
            PyBytes_GET_SIZE(payload) < HEADER_BYTES + BINDING_BYTES
            or stored[0] != FORMAT
            or stored[1] != 1
            or get_u32(stored, 4) != PyBytes_GET_SIZE(payload)
            or get_u32(stored, HEADER_BYTES + AT_EXPIRES) <= now
            or get_u16(stored, HEADER_BYTES + AT_FLAGS) & REMOVED
            or not self.matches_binding(message, stored, out, source, listener, rules.tag)
        ):
            return None
        methods = self.allowed_methods(message, rules)
        until = rules.granted_expires(wish)
        if hidden and 0 < rules.nat_expires < until:
            until = rules.nat_expires
        until += now
        record = copy_with_refreshed_binding(
            payload, HEADER_BYTES, clock.next_version(now_ms, get_u64(stored, HEADER_BYTES)),
            <unsigned int>until,
            message.cseq, <unsigned int>now, methods, q, <unsigned int>rules.node
        )
        put_call_id(record, message.call_id)
        if not table.commit(key, stamp, record, until, 1):
            self.conflicts += 1
            return None  # another process committed first
        self.aor = key
        return contact_lines(record, 1, <unsigned int>now)

    cdef bint is_simple_register(self, Message message, Address source) noexcept:
        """Return True if a REGISTER comes directly from a phone and has a single Contact.

        Its Via must clearly match or clearly differ from the source. A different IPv6 spelling or a
        different port alone is left to the general code.
        """
        cdef int contact = message._first_line_by_header_id[CONTACT]
        return (
            contact != 0
            and message._next_line_of_same_header[contact - 1] == 0
            and message.via_count == 1
            and message._first_line_by_header_id[PATH] == 0
            and message._first_line_by_header_id[REQUIRE] == 0
            and (
                source.transport != 0
                or (
                    (message.via_offsets[4] if message.via_offsets[4] else 5060) == source.port
                    if via_matches_source(message, source)
                    else (<Bytes>message.data)[message.via_offsets[2]] != c"["
                )
            )
        )

    cdef bytes simple_aor(self, Message message, Domains domains):
        """Return the AoR for a simple To URI such as sip:alice@example.com, otherwise None."""
        cdef Bytes p = message.data
        cdef int at = message.to_offsets[2]
        cdef int end = message.to_offsets[3]
        cdef int host = at + 4
        cdef int size = <int>PyBytes_GET_SIZE(self.home)
        cdef bytes uri = message.request_uri
        cdef bytes home
        if end - at < 7 or end - at > 300 or memcmp(p + at, b"sip:", 4) != 0:
            return None
        while host < end and p[host] != c"@":
            if p[host] <= 32 or p[host] >= 127 or p[host] == c"%" or p[host] == c":":
                return None
            if p[host] == c";":
                return None
            host += 1
        host += 1
        if host >= end or host == at + 5:
            return None
        if (
            domains is not self.domains
            or domains.domain_by_host is not self.homes
            or end - host < size
            or memcmp(PyBytes_AS_STRING(self.home), p + host, size) != 0
            or not is_port_transport_suffix(p, host + size, end)
        ):
            size = 0
            while host + size < end and p[host + size] != c":" and p[host + size] != c";":
                size += 1
            home = p[host : host + size]
            if domains.domain_by_host.get(home) != home or not is_port_transport_suffix(p,
                host + size, end):
                return None
            self.domains, self.homes, self.home = domains, domains.domain_by_host, home
        if not uri_slice_has_host(uri, 0, <int>len(uri), self.home):
            return None
        return p[at + 4 : host + size]

    cdef unsigned int allowed_methods(self, Message message, RegistrarRules rules) except? 0:
        """Return the bit mask for the Allow header, reusing the last result if it is the same."""
        cdef Bytes p = message.data
        cdef int index = message._first_line_by_header_id[ALLOW] - 1
        cdef int start, size
        if index < 0:
            return ALL_METHODS
        start = message.value_start[index]
        size = message.value_end[index] - start
        if len(self.allow) != size or memcmp(PyBytes_AS_STRING(self.allow), p + start, size) != 0:
            self.allow = p[start : start + size]
            self.methods = rules.allowed_methods(self.allow)
        return self.methods

    cdef bint matches_binding(
        self, Message message, Bytes stored, int *contact, Address source, bytes listener,
        bytes tag
    ) except -1:
        """Return True if a REGISTER only refreshes the stored binding.

        It must be newer, and have the same Contact, source address, instance, User-Agent and other
        text fields.
        """
        cdef Bytes p = message.data
        cdef Py_ssize_t at = get_u32(stored, HEADER_BYTES + AT_STRINGS)
        cdef Py_ssize_t end = at
        cdef bytes received = source.uri_target if uses_source_address(message, source) else b""
        cdef int index = message._first_line_by_header_id[USER_AGENT] - 1
        cdef int agent = 0
        cdef int agent_size = 0
        cdef int instance = 0
        cdef int instance_size = 0
        cdef long long reg_id = 0
        cdef int field
        cdef int allow_line = message._first_line_by_header_id[ALLOW]
        if allow_line and message._next_line_of_same_header[allow_line - 1]:
            return False
        if index >= 0:
            agent = message.value_start[index]
            agent_size = min(message.value_end[index] - agent, AGENT_BYTES)
        if contact[14] >= 0:
            instance = contact[14] + 1
            instance_size = contact[15] - contact[14] - 2
            if instance_size < 1 or p[contact[14]] != c'"' or (
                find_byte(p, instance, instance + instance_size, c"\\") >= 0
            ):
                return False
            if contact[16] >= 0:
                reg_id = scan_number(p, contact[16], contact[17], MAX_NUMBER)
        for field in range(STRING_COUNT):
            end += get_u16(stored, HEADER_BYTES + AT_LENGTHS + 2 * field)
        return (
            end <= get_u32(stored, 4)
            and get_u32(stored, HEADER_BYTES + AT_REG_ID) == reg_id
            and match_next_string(stored, 0, &at, p + contact[2], contact[3] - contact[2])
            and match_next_string(stored, 1, &at, received, len(received))
            and match_next_string(stored, 2, &at, p, 0)  # path
            and match_next_string(stored, 3, &at, listener, len(listener))
            and is_newer_request(stored, &at, message)
            and match_next_string(stored, 5, &at, p + instance, instance_size)
            and match_next_string(stored, 6, &at, p + agent, agent_size)
            and match_next_string(stored, 7, &at, tag, len(tag))
        )
