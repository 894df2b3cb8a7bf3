"""Fast path for a registration refresh, in one pass over the datagram and the stored record.

Nearly every REGISTER only extends a phone's single binding. `RegisterRefreshFastPath.try_refresh`
compares the datagram with the record in place and writes the new times. In any other case it gives
up without changing anything, and the general code in save.py handles the request.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.string cimport memcmp, memcpy

from proxy.registrar.domains cimport Domains
from proxy.registrar.record cimport build_contact_header_lines, copy_with_refreshed_binding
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
cdef int EXPIRES_OFFSET = layout.EXPIRES_OFFSET
cdef int CSEQ_OFFSET = layout.CSEQ_OFFSET
cdef int REG_ID_OFFSET = layout.REG_ID_OFFSET
cdef int STRINGS_START_OFFSET = layout.STRINGS_START_OFFSET
cdef int FLAGS_OFFSET = layout.FLAGS_OFFSET
cdef int LENGTHS_OFFSET = layout.STRING_LENGTHS_OFFSET
cdef int CALL_ID_STRING_INDEX = layout.CALL_ID_STRING_INDEX
cdef int FORMAT_VERSION = layout.FORMAT_VERSION
cdef int TOMBSTONE_FLAG = layout.TOMBSTONE_FLAG
cdef int STRING_COUNT = layout.BINDING_STRING_COUNT
cdef int MAX_USER_AGENT_BYTES = bounds.MAX_USER_AGENT_BYTES
cdef unsigned int ALL_METHODS_MASK = 0xFFFFFFFF
cdef long long MAX_NUMBER = 2_000_000_000  # upper limit for a requested expiry and for reg-id


cdef inline bint has_zero_port(Bytes p, int start, int end) noexcept:
    """Return True if the byte range contains ":0", as a port 0 does."""
    cdef int offset = find_byte(p, start, end, c":") + 1
    while 0 < offset < end:
        if p[offset] == c"0":
            return True
        offset = find_byte(p, offset, end, c":") + 1
    return False


cdef inline bint match_next_string(
    Bytes stored, int field, Py_ssize_t *offset, Bytes p, Py_ssize_t size
) noexcept:
    """Return True if the binding's stored string number `field` equals the `size` bytes at `p`.

    `offset` is the string's offset in the record, and is advanced to the next string.
    """
    cdef Py_ssize_t start = offset[0]
    offset[0] += get_u16(stored, HEADER_BYTES + LENGTHS_OFFSET + 2 * field)
    return offset[0] - start == size and memcmp(stored + start, p, size) == 0


cdef inline bint is_newer_request(Bytes stored, Py_ssize_t *offset, Message message) noexcept:
    """Return True if a REGISTER is newer than the stored one; advance `offset` past the Call-ID.

    A rebooted phone has a new Call-ID, which is accepted if it has the same length as the old one.
    """
    cdef Py_ssize_t start = offset[0]
    cdef Py_ssize_t size = PyBytes_GET_SIZE(message.call_id)
    offset[0] += get_u16(stored, HEADER_BYTES + LENGTHS_OFFSET + 2 * CALL_ID_STRING_INDEX)
    return offset[0] - start == size and (
        message.cseq > get_u32(stored, HEADER_BYTES + CSEQ_OFFSET)
        or memcmp(stored + start, PyBytes_AS_STRING(message.call_id), size) != 0
    )


cdef inline void put_call_id(bytes record, bytes call_id) noexcept:
    """Overwrite the Call-ID with one of equal length, in a record that is not yet shared."""
    cdef char *p = PyBytes_AS_STRING(record)
    cdef Py_ssize_t offset = get_u32(<Bytes>p, HEADER_BYTES + STRINGS_START_OFFSET)
    cdef int field
    for field in range(CALL_ID_STRING_INDEX):
        offset += get_u16(<Bytes>p, HEADER_BYTES + LENGTHS_OFFSET + 2 * field)
    memcpy(p + offset, PyBytes_AS_STRING(call_id), PyBytes_GET_SIZE(call_id))


cdef inline bint via_matches_source(Message message, Address source) noexcept:
    """Return True if the topmost Via names the request's source host."""
    cdef int offset = message.via_offsets[2]
    cdef Py_ssize_t size = PyBytes_GET_SIZE(source.host)
    return message.via_offsets[3] - offset == size and (
        memcmp((<Bytes>message.data) + offset, PyBytes_AS_STRING(source.host), size) == 0
    )


cdef inline bint uses_source_address(Message message, Address source) noexcept:
    """Return True if a phone must be reached at its source address (NAT) or by its connection."""
    return source.transport != 0 or not via_matches_source(message, source)


@cython.final
cdef class RegisterRefreshFastPath:
    def __init__(self):
        self.aor = self.domain = self.allow = b""
        self.domain_by_host = {}
        self.commit_conflict_count = 0

    cdef bytes try_refresh(
        self, SharedHashTable table, Message message, Address source, bytes listener, long long now,
        long long now_ms, RegistrarRules rules, HybridClock clock
    ):
        """Refresh a binding and return the Contact line for the 200.

        Return None, with nothing changed, if the general code must handle the request.
        """
        cdef Bytes p = message.data
        cdef Bytes stored
        cdef int contact[24]
        cdef int index = message._first_line_by_header_id[CONTACT] - 1
        cdef long long requested = rules.default_expires
        cdef long long expires
        cdef unsigned long long cas_token
        cdef unsigned int methods
        cdef bytes key, payload, record
        cdef bint uses_source = uses_source_address(message, source)
        cdef int q = -1
        if rules.match_call_id or not self.is_simple_register(message, source):
            return None
        key = self.simple_aor(message, rules.domains)
        if key is None:
            return None
        try:
            if scan_name_addr(p, message.value_start[index], message.value_end[index], contact) != (
                message.value_end[index]
            ):
                return None
        except BadMessage:
            return None
        if contact[12] >= 0:
            requested = scan_number(p, contact[12], contact[13], MAX_NUMBER)
        elif message._first_line_by_header_id[EXPIRES]:
            index = message._first_line_by_header_id[EXPIRES] - 1
            requested = scan_number(
                p, message.value_start[index], message.value_end[index], MAX_NUMBER
            )
        if contact[10] >= 0:
            if contact[11] - contact[10] != 3 or memcmp(p + contact[10], b"1.0", 3) != 0:
                return None
            q = 1000
        # A contact whose host is not the source may be behind a NAT or use a host name.
        if (
            requested <= 0
            or rules.is_too_brief(requested)
            or (not uses_source and not uri_slice_has_host(p, contact[2], contact[3], source.host))
            or has_zero_port(p, contact[2] + 4, contact[3])
            # registered before push was enabled, so its token must still be parsed
            or (rules.push is not None and b";pn-" in p[contact[2] : contact[3]])
        ):
            return None
        payload = table.read(key)
        if payload is None:
            return None
        cas_token = table.cas_token_of_last_read_record
        stored = payload
        if (
            PyBytes_GET_SIZE(payload) < HEADER_BYTES + BINDING_BYTES
            or stored[0] != FORMAT_VERSION
            or stored[1] != 1
            or get_u32(stored, 4) != PyBytes_GET_SIZE(payload)
            or get_u32(stored, HEADER_BYTES + EXPIRES_OFFSET) <= now
            or get_u16(stored, HEADER_BYTES + FLAGS_OFFSET) & TOMBSTONE_FLAG
            or not self.matches_binding(message, stored, contact, source, listener, rules.tag)
        ):
            return None
        methods = self.allow_header_to_method_mask(message, rules)
        expires = rules.granted_expires(requested)
        if uses_source and 0 < rules.nat_expires < expires:
            expires = rules.nat_expires
        expires += now
        record = copy_with_refreshed_binding(
            payload, HEADER_BYTES, clock.next_version(now_ms, get_u64(stored, HEADER_BYTES)),
            <unsigned int>expires,
            message.cseq, <unsigned int>now, methods, q, <unsigned int>rules.node
        )
        put_call_id(record, message.call_id)
        if not table.commit(key, cas_token, record, expires, 1):
            self.commit_conflict_count += 1
            return None  # another process committed first
        self.aor = key
        return build_contact_header_lines(record, 1, <unsigned int>now)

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
        cdef int start = message.to_offsets[2]
        cdef int end = message.to_offsets[3]
        cdef int host_start = start + 4
        cdef int size = <int>PyBytes_GET_SIZE(self.domain)
        cdef bytes uri = message.request_uri
        cdef bytes domain
        if end - start < 7 or end - start > 300 or memcmp(p + start, b"sip:", 4) != 0:
            return None
        while host_start < end and p[host_start] != c"@":
            if (
                p[host_start] <= 32 or p[host_start] >= 127
                or p[host_start] == c"%" or p[host_start] == c":"
            ):
                return None
            if p[host_start] == c";":
                return None
            host_start += 1
        host_start += 1
        if host_start >= end or host_start == start + 5:
            return None
        if (
            domains is not self.domains
            or domains.domain_by_host is not self.domain_by_host
            or end - host_start < size
            or memcmp(PyBytes_AS_STRING(self.domain), p + host_start, size) != 0
            or not is_port_transport_suffix(p, host_start + size, end)
        ):
            size = 0
            while (
                host_start + size < end
                and p[host_start + size] != c":"
                and p[host_start + size] != c";"
            ):
                size += 1
            domain = p[host_start : host_start + size]
            if domains.domain_by_host.get(domain) != domain or not is_port_transport_suffix(
                p, host_start + size, end
            ):
                return None
            self.domains, self.domain_by_host, self.domain = domains, domains.domain_by_host, domain
        if not uri_slice_has_host(uri, 0, <int>len(uri), self.domain):
            return None
        return p[start + 4 : host_start + size]

    cdef unsigned int allow_header_to_method_mask(
        self, Message message, RegistrarRules rules
    ) except? 0:
        """Return the bit mask for the Allow header, reusing the last result if it is the same."""
        cdef Bytes p = message.data
        cdef int index = message._first_line_by_header_id[ALLOW] - 1
        cdef int start, size
        if index < 0:
            return ALL_METHODS_MASK
        start = message.value_start[index]
        size = message.value_end[index] - start
        if len(self.allow) != size or memcmp(PyBytes_AS_STRING(self.allow), p + start, size) != 0:
            self.allow = p[start : start + size]
            self.methods = rules.allow_header_to_method_mask(self.allow)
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
        cdef Py_ssize_t offset = get_u32(stored, HEADER_BYTES + STRINGS_START_OFFSET)
        cdef Py_ssize_t end = offset
        cdef bytes received = (
            source.hostport_with_uri_params if uses_source_address(message, source) else b""
        )
        cdef int index = message._first_line_by_header_id[USER_AGENT] - 1
        cdef int agent_start = 0
        cdef int agent_size = 0
        cdef int instance_start = 0
        cdef int instance_size = 0
        cdef long long reg_id = 0
        cdef int field
        cdef int allow_line = message._first_line_by_header_id[ALLOW]
        if allow_line and message._next_line_of_same_header[allow_line - 1]:
            return False
        if index >= 0:
            agent_start = message.value_start[index]
            agent_size = min(message.value_end[index] - agent_start, MAX_USER_AGENT_BYTES)
        if contact[14] >= 0:
            instance_start = contact[14] + 1
            instance_size = contact[15] - contact[14] - 2
            if instance_size < 1 or p[contact[14]] != c'"' or (
                find_byte(p, instance_start, instance_start + instance_size, c"\\") >= 0
            ):
                return False
            if contact[16] >= 0:
                reg_id = scan_number(p, contact[16], contact[17], MAX_NUMBER)
        for field in range(STRING_COUNT):
            end += get_u16(stored, HEADER_BYTES + LENGTHS_OFFSET + 2 * field)
        return (
            end <= get_u32(stored, 4)
            and get_u32(stored, HEADER_BYTES + REG_ID_OFFSET) == reg_id
            and match_next_string(stored, 0, &offset, p + contact[2], contact[3] - contact[2])
            and match_next_string(stored, 1, &offset, received, len(received))
            and match_next_string(stored, 2, &offset, p, 0)  # path
            and match_next_string(stored, 3, &offset, listener, len(listener))
            and is_newer_request(stored, &offset, message)
            and match_next_string(stored, 5, &offset, p + instance_start, instance_size)
            and match_next_string(stored, 6, &offset, p + agent_start, agent_size)
            and match_next_string(stored, 7, &offset, tag, len(tag))
        )
