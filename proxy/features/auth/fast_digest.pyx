"""Fast path that verifies the credentials of a typical request in place in the datagram.

Nearly all phones respond to a challenge alike: one set of credentials with `qop=auth`, MD5 or
SHA-256, the Request-URI as `uri`, and the user's own address in the To of a REGISTER or the From of
any other request. `authenticate_fast` handles exactly that case and copies only the cache key. In
any other case it stops without side effects, and `authorize` starts over. An unknown user takes as
long as a wrong password.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.string cimport memcmp, memcpy

from proxy.features.auth.result_cache cimport UserCache
from proxy.core.user cimport User
from proxy.features.auth.authentication cimport Authentication
from proxy.features.auth.nonce cimport DigestNonceIssuer
from proxy.core.signing.signer cimport matches_hex16
from proxy.core.privacy cimport is_anonymous_uri
from proxy.core.request cimport ServerRequest
from proxy.core.signing.siphash cimport siphash
from proxy.core.context cimport WorkerContext
from proxy.shm.packed cimport get_u32
from proxy.sip.grammar cimport TOKEN_CHARS, Bytes, find_byte, word_at
from proxy.sip.message cimport Message
from proxy.sip.uri cimport parse_uri
from proxy.sip.fast_address cimport is_port_transport_suffix

from proxy.errors import BadMessage, LockTimeout, ShmError
from proxy.limits import counters
from proxy.features.auth import nonce, result_cache
from proxy.features.auth.caller_numbers import claims_further_number
from proxy.shm import nonce_table
from proxy.sip import digest_algorithms, header_ids

cdef extern from "proxy/sip/hashes.h":
    void put_hex(Bytes raw, int size, unsigned char *out) noexcept
    int hash_hex(bint sha256, Bytes p, int size, unsigned char *out) noexcept

cdef int AUTHORIZATION = header_ids.AUTHORIZATION
cdef int PROXY_AUTHORIZATION = header_ids.PROXY_AUTHORIZATION
cdef int DIVERSION = header_ids.DIVERSION
cdef int P_ASSERTED_IDENTITY = header_ids.P_ASSERTED_IDENTITY
cdef int P_PREFERRED_IDENTITY = header_ids.P_PREFERRED_IDENTITY
cdef int REMOTE_PARTY_ID = header_ids.REMOTE_PARTY_ID
cdef int AUTH_ACCEPTED = counters.AUTH_ACCEPTED
cdef int NONCES_EVICTED = counters.NONCES_EVICTED
cdef int ACCEPTED = nonce_table.NONCE_ACCEPTED
cdef int ACCEPTED_WITH_EVICTION = nonce_table.NONCE_ACCEPTED_WITH_EVICTION
cdef int MD5 = digest_algorithms.MD5
cdef int SHA_256 = digest_algorithms.SHA_256
cdef int RESULT_FOUND = result_cache.RESULT_FOUND
cdef int NONCE_BYTES = nonce.NONCE_BYTES

cdef inline bint text_equals(Bytes p, int start, int size, const char *text, int length) noexcept:
    return size == length and memcmp(p + start, text, length) == 0


cdef inline bint skip_prefix(Bytes p, int *offset, const char *name, int size) noexcept:
    """If `name` is at the current offset, skip past it and return True."""
    if memcmp(p + offset[0], name, size) != 0:
        return False
    offset[0] += size
    return True


cdef inline int parameter_index_at(Bytes p, int *offset) noexcept:
    """Return the index of the digest parameter at the offset and skip to its value, or -1."""
    cdef int first_letter = p[offset[0]]
    if first_letter == c"u":
        if skip_prefix(p, offset, b"username=", 9):
            return USERNAME
        return URI if skip_prefix(p, offset, b"uri=", 4) else -1
    if first_letter == c"r":
        if skip_prefix(p, offset, b"realm=", 6):
            return REALM
        return RESPONSE if skip_prefix(p, offset, b"response=", 9) else -1
    if first_letter == c"n":
        if skip_prefix(p, offset, b"nonce=", 6):
            return NONCE
        return NC if skip_prefix(p, offset, b"nc=", 3) else -1
    if first_letter == c"a":
        return ALGORITHM if skip_prefix(p, offset, b"algorithm=", 10) else -1
    if first_letter == c"c":
        return CNONCE if skip_prefix(p, offset, b"cnonce=", 7) else -1
    return QOP if skip_prefix(p, offset, b"qop=", 4) else -1


cdef bint read_parameters(Bytes p, int offset, int end, DigestParams *params) noexcept:
    """Parse the credentials; return True if each of the nine usual parameters occurs once.

    A quoted value ends at the next quote. If that quote is escaped, the value ends in a backslash,
    which none of the nine parameters may contain.
    """
    cdef int index, start, value_end
    cdef int seen_mask = 0
    if end - offset < 8 or memcmp(p + offset, b"Digest ", 7) != 0:
        return False
    offset += 6
    while offset < end:
        offset += 1
        while p[offset] == c" ":
            offset += 1
        index = -1 if end - offset < MIN_PARAM_BYTES else parameter_index_at(p, &offset)
        if index < 0 or seen_mask >> index & 1:
            return False
        seen_mask |= 1 << index
        start = offset
        if p[start] == c'"':
            start += 1
            value_end = find_byte(p, start, end, c'"')
            offset = value_end + 1
        else:
            while TOKEN_CHARS[p[offset]]:
                offset += 1
            value_end = offset
        if (
            value_end < 0
            or value_end - start > MAX_PARAM_BYTES
            or (offset < end and p[offset] != c",")
        ):
            return False
        params.start[index] = start
        params.size[index] = value_end - start
    return seen_mask == (1 << PARAM_COUNT) - 1


cdef bint is_plain(Bytes p, int start, int size) noexcept:
    """Return True if the text is visible ASCII without escapes or quotes."""
    cdef int i
    for i in range(start, start + size):
        if p[i] <= 32 or p[i] >= 127 or p[i] == c"%" or p[i] == c"\\" or p[i] == c'"':
            return False
    return True


cdef long long parse_hex(Bytes p, int size) noexcept:
    """Parse a lower-case hexadecimal number; return -1 if it is invalid."""
    cdef unsigned long long value = 0
    cdef int i, digit
    for i in range(size):
        digit = p[i]
        if c"0" <= digit <= c"9":
            digit -= c"0"
        elif c"a" <= digit <= c"f":
            digit -= c"a" - 10
        else:
            return -1
        value = value << 4 | <unsigned long long>digit
    return <long long>value


cdef inline unsigned long long parse_hex8(Bytes p) noexcept:
    """Parse eight hex digits of one of our own nonces, without validation."""
    cdef unsigned long long n = word_at(p, 0)
    n = (n & 0x0F0F0F0F0F0F0F0FULL) + (n >> 6 & 0x0101010101010101ULL) * 9  # bit 6: a letter
    n = (n << 4 | n >> 8) & 0x00FF00FF00FF00FFULL
    n = (n << 8 | n >> 16) & 0x0000FFFF0000FFFFULL
    return (n << 16 | n >> 32) & 0xFFFFFFFFULL


cdef inline int append_field(unsigned char *buffer, int offset, Bytes p, int size) noexcept:
    """Append text and a colon to the buffer; return the new offset."""
    memcpy(buffer + offset, p, size)
    buffer[offset + size] = c":"
    return offset + size + 1


cdef bint read_cached_ha1(
    UserCache cache, long long now, Bytes p, DigestParams *params, bint sha256,
    unsigned char *ha1
) except -1:
    """Copy a user's HA1 from the cache into `ha1`, and return True.

    If the cache has no up-to-date HA1, fill `ha1` with zeros and return False.
    """
    cdef unsigned char key_buffer[2 * MAX_PARAM_BYTES + 2]
    cdef int realm_size = params.size[REALM]
    cdef int user_size = params.size[USERNAME]
    cdef long long ttl = cache.ttl
    cdef bytes key, payload
    cdef int i
    cdef Bytes q
    key_buffer[0] = c"s"
    memcpy(key_buffer + 1, p + params.start[REALM], realm_size)
    key_buffer[1 + realm_size] = 0
    memcpy(key_buffer + 2 + realm_size, p + params.start[USERNAME], user_size)
    key = PyBytes_FromStringAndSize(<char *>key_buffer, 2 + realm_size + user_size)
    payload = cache.table.read(key)
    for i in range(32):
        ha1[i] = 0
    if payload is None or PyBytes_GET_SIZE(payload) != RECORD_BYTES:
        return False
    q = payload
    if (
        q[0] != RESULT_FOUND
        or now >= <long long>get_u32(q, 1) + ttl - ttl // 4  # due for a refresh
        or not q[HA1_BITMAP_OFFSET] & (2 if sha256 else 1)
    ):
        return False
    memcpy(ha1, q + (SHA_256_HA1_OFFSET if sha256 else MD5_HA1_OFFSET), 32 if sha256 else 16)
    return True


cdef inline bint has_caller_headers(Message message) except -1:
    return (
        message.has(P_ASSERTED_IDENTITY) or message.has(P_PREFERRED_IDENTITY)
        or message.has(REMOTE_PARTY_ID) or message.has(DIVERSION)
    )


cpdef User authenticate_fast(ServerRequest request, Authentication auth, bint is_register):
    """Authenticate a typical request by the fast path, and return its user.

    The credentials are removed from any request but a REGISTER (RFC 3261 §22.3). Return None,
    without side effects, if the general path in `authorize` must decide.
    """
    cdef DigestFastPath fast_path = auth.digest_fast_path
    if request.forwarding.is_invite and has_caller_headers(request.message) and claims_further_number(request.message):
        return None
    if fast_path is None:
        fast_path = auth.digest_fast_path = DigestFastPath(auth)
    return fast_path.authenticate(request, auth, is_register)


@cython.final
cdef class DigestFastPath:
    def __init__(self, Authentication auth):
        rules = auth.rules
        self.served = frozenset()
        self.realm = self.ha2_uri = b""
        self.is_offered = [algorithm in rules.algorithms for algorithm in range(4)]
        self.is_applicable = (
            rules.use_domain
            and not rules.realm
            and b"auth" in rules.offered_qops
            and not auth.nonce_issuer.binds_nonce_to_source
        )

    cdef User authenticate(self, ServerRequest request, Authentication auth, bint is_register):
        """Return the authenticated user, or None if the fast path does not apply."""
        cdef Message message = request.message
        cdef DigestParams params
        cdef int header = AUTHORIZATION if is_register else PROXY_AUTHORIZATION
        cdef int index = message._first_line_by_header_id[header] - 1
        cdef int *name_addr = &message.to_offsets[0] if is_register else &message.from_offsets[0]
        cdef int algorithm
        cdef User user
        if not self.is_applicable or index < 0 or message._next_line_of_same_header[index] != 0:
            return None
        if not is_register and message.has(AUTHORIZATION):  # may have to be removed too
            return None
        try:
            if not read_parameters(
                message.data, message.value_start[index], message.value_end[index], &params
            ):
                return None
            algorithm = self.accepted_algorithm(message, &params)
            if algorithm == 0 or not self.is_own_aor(request.worker, message, name_addr, &params):
                return None
            if not is_register and is_anonymous_uri(parse_uri(message.from_uri)):
                return None  # an identity header may name the user instead
            user = self.verify_credentials(request, auth, &params, algorithm)
        except (BadMessage, ShmError):
            return None  # the general path reports the error
        if user is not None and not is_register:
            request.forwarding.header_changes().set_line_value(index, None)
        return user

    cdef int accepted_algorithm(self, Message message, DigestParams *params) except -1:
        """Return the digest algorithm's ID; 0 if the fast path cannot verify these credentials."""
        cdef Bytes p = message.data
        cdef int algorithm = 0
        cdef bytes uri = message.request_uri
        if text_equals(p, params.start[ALGORITHM], params.size[ALGORITHM], b"MD5", 3):
            algorithm = MD5
        elif text_equals(p, params.start[ALGORITHM], params.size[ALGORITHM], b"SHA-256", 7):
            algorithm = SHA_256
        if (
            algorithm == 0
            or not self.is_offered[algorithm]
            or not text_equals(p, params.start[QOP], params.size[QOP], b"auth", 4)
            or params.size[NONCE] != NONCE_BYTES
            or params.size[RESPONSE] != (64 if algorithm == SHA_256 else 32)
            or params.size[NC] != 8
            or params.size[CNONCE] == 0
            or not is_plain(p, params.start[CNONCE], params.size[CNONCE])
            or not is_plain(p, params.start[USERNAME], params.size[USERNAME])
            or params.size[URI] != PyBytes_GET_SIZE(uri)
            or memcmp(p + params.start[URI], PyBytes_AS_STRING(uri), params.size[URI]) != 0
        ):
            return 0
        return algorithm

    cdef bint is_own_aor(
        self, WorkerContext worker, Message message, int *name_addr, DigestParams *params
    ) except -1:
        """Return True if the From or To URI is `sip:username@realm` and the realm is local.

        `name_addr` holds the offsets of that header. A username with a colon is rejected, because
        in a URI it would denote another user plus a password.
        """
        cdef Bytes p = message.data
        cdef int start = name_addr[2]
        cdef int user_size = params.size[USERNAME]
        cdef int realm_size = params.size[REALM]
        cdef frozenset served = worker.server_identity.domains.served
        cdef int end = name_addr[3]
        cdef bytes domain
        if end - start > 11 and memcmp(p + end - 11, b";user=phone", 11) == 0:
            end -= 11
        if (
            user_size == 0
            or realm_size == 0
            or end - start < 5 + user_size + realm_size
            or memcmp(p + start, b"sip:", 4) != 0
            or memcmp(p + start + 4, p + params.start[USERNAME], user_size) != 0
            or p[start + 4 + user_size] != c"@"
            or memcmp(p + start + 5 + user_size, p + params.start[REALM], realm_size) != 0
            or not is_port_transport_suffix(p, start + 5 + user_size + realm_size, end)
            or find_byte(p, start + 4, start + 4 + user_size, c":") >= 0
        ):
            return False
        if (
            served is not self.served
            or PyBytes_GET_SIZE(self.realm) != realm_size
            or memcmp(PyBytes_AS_STRING(self.realm), p + params.start[REALM], realm_size) != 0
        ):
            domain = p[params.start[REALM] : params.start[REALM] + realm_size]
            if domain not in served:
                return False
            self.served = served
            self.realm = domain
        return True

    cdef User verify_credentials(
        self, ServerRequest request, Authentication auth, DigestParams *params, int algorithm
    ):
        """Verify nonce and response, then record the nonce use; return the user or None."""
        cdef DigestNonceIssuer nonces = auth.nonce_issuer
        cdef WorkerContext worker = request.worker
        cdef Bytes p = request.message.data
        cdef Bytes nonce_text = p + params.start[NONCE]
        cdef long long issued_ms = (
            parse_hex8(nonce_text) << 16 | (parse_hex8(nonce_text + 4) & 0xFFFF)
        )
        cdef long long nc = parse_hex(p + params.start[NC], 8)
        cdef unsigned long long serial, request_hash
        cdef unsigned char mac_buffer[29 + MAX_PARAM_BYTES]
        cdef bytes signed_data
        cdef int verdict
        cdef User user
        memcpy(mac_buffer, nonce_text, 28)
        mac_buffer[28] = 0
        memcpy(mac_buffer + 29, PyBytes_AS_STRING(self.realm), params.size[REALM])
        signed_data = PyBytes_FromStringAndSize(<char *>mac_buffer, 29 + params.size[REALM])
        if (
            not matches_hex16(
                nonce_text,
                28,
                siphash(nonces.siphash_key1, nonces.siphash_key0, algorithm, signed_data)
            )
            or nc < 1
            or not nonces.is_fresh(issued_ms, worker.wall_ms)
            or not self.verify_digest_response(
                auth.user_lookup.user_cache, worker.wall, request.message, params, algorithm
            )
        ):
            return None
        serial = parse_hex8(nonce_text + 12) << 32 | parse_hex8(nonce_text + 20)
        if nonces.node_id != 0 and serial >> 48 != nonces.node_id:
            return None  # another node records the use of this nonce
        request_hash = nonces.hash_datagram_and_source(
            request.message.data, request.source.hostport
        )
        try:
            verdict = auth.used_nonces.check_and_record_nonce_count(
                serial if serial else 1, issued_ms, <unsigned int>nc, request_hash, worker.wall
            )
        except LockTimeout:
            return None  # the nonce use was not recorded
        if verdict == ACCEPTED_WITH_EVICTION:
            worker.counters.add(NONCES_EVICTED, 1)
        elif verdict != ACCEPTED:
            return None  # a replay; checking it again has no side effects
        user = User.__new__(User)
        user.name = p[params.start[USERNAME] : params.start[USERNAME] + params.size[USERNAME]]
        user.realm = user.domain = self.realm
        worker.counters.add(AUTH_ACCEPTED, 1)
        return user

    cdef bint verify_digest_response(
        self, UserCache cache, long long now, Message message, DigestParams *params, int algorithm
    ) except -1:
        """Return True if the response matches the cached HA1. Unknown users take the same time."""
        cdef Bytes p = message.data
        cdef bint sha256 = algorithm == SHA_256
        cdef unsigned char buffer[1200]
        cdef unsigned char expected[64]
        cdef unsigned char ha1[32]
        cdef unsigned long long difference = 0
        cdef int offset, i, digits
        cdef bint has_ha1 = read_cached_ha1(cache, now, p, params, sha256, ha1)
        if algorithm != self.ha2_algorithm or message.method != self.ha2_method or not text_equals(
            p, params.start[URI], params.size[URI],
            PyBytes_AS_STRING(self.ha2_uri), <int>len(self.ha2_uri)
        ):
            offset = append_field(buffer, 0, p + message.start, <int>len(message.method))
            offset = append_field(buffer, offset, p + params.start[URI], params.size[URI])
            hash_hex(sha256, buffer, offset - 1, self.ha2)
            self.ha2_uri = p[params.start[URI] : params.start[URI] + params.size[URI]]
            self.ha2_algorithm = algorithm
            self.ha2_method = message.method
        digits = 64 if sha256 else 32
        put_hex(ha1, digits // 2, buffer)
        buffer[digits] = c":"
        offset = append_field(buffer, digits + 1, p + params.start[NONCE], params.size[NONCE])
        offset = append_field(buffer, offset, p + params.start[NC], 8)
        offset = append_field(buffer, offset, p + params.start[CNONCE], params.size[CNONCE])
        offset = append_field(buffer, offset, b"auth", 4)
        offset = append_field(buffer, offset, self.ha2, digits)
        hash_hex(sha256, buffer, offset - 1, expected)
        for i in range(0, digits, 8):
            difference |= word_at(expected, i) ^ word_at(p, params.start[RESPONSE] + i)
        return has_ha1 and difference == 0
