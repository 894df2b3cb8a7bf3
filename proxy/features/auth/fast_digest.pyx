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
from proxy.shm import nonce_table
from proxy.sip import digest_algorithms, header_ids

cdef extern from "proxy/sip/hashes.h":
    void put_hex(Bytes raw, int size, unsigned char *out) noexcept
    int hash_hex(bint sha256, Bytes p, int size, unsigned char *out) noexcept

cdef int AUTHORIZATION = header_ids.AUTHORIZATION
cdef int PROXY_AUTHORIZATION = header_ids.PROXY_AUTHORIZATION
cdef int AUTH_ACCEPTED = counters.AUTH_ACCEPTED
cdef int NONCES_EVICTED = counters.NONCES_EVICTED
cdef int ACCEPTED = nonce_table.NONCE_ACCEPTED
cdef int ACCEPTED_WITH_EVICTION = nonce_table.NONCE_ACCEPTED_WITH_EVICTION
cdef int MD5 = digest_algorithms.MD5
cdef int SHA_256 = digest_algorithms.SHA_256
cdef int FOUND = result_cache.RESULT_FOUND
cdef int NONCE_BYTES = nonce.NONCE_BYTES

cdef inline bint is_text(Bytes p, int at, int size, const char *text, int length) noexcept:
    return size == length and memcmp(p + at, text, length) == 0


cdef inline bint skip_prefix(Bytes p, int *at, const char *name, int size) noexcept:
    """If `name` is at the current offset, skip past it and return True."""
    if memcmp(p + at[0], name, size) != 0:
        return False
    at[0] += size
    return True


cdef inline int parameter_index_at(Bytes p, int *at) noexcept:
    """Return the index of the digest parameter at the offset and skip to its value, or -1."""
    cdef int first = p[at[0]]
    if first == c"u":
        if skip_prefix(p, at, b"username=", 9):
            return USERNAME
        return URI if skip_prefix(p, at, b"uri=", 4) else -1
    if first == c"r":
        if skip_prefix(p, at, b"realm=", 6):
            return REALM
        return RESPONSE if skip_prefix(p, at, b"response=", 9) else -1
    if first == c"n":
        if skip_prefix(p, at, b"nonce=", 6):
            return NONCE
        return NC if skip_prefix(p, at, b"nc=", 3) else -1
    if first == c"a":
        return ALGORITHM if skip_prefix(p, at, b"algorithm=", 10) else -1
    if first == c"c":
        return CNONCE if skip_prefix(p, at, b"cnonce=", 7) else -1
    return QOP if skip_prefix(p, at, b"qop=", 4) else -1


cdef bint read_parameters(Bytes p, int at, int end, Parameters *found) noexcept:
    """Parse the credentials; return True if each of the nine usual parameters occurs once.

    A quoted value ends at the next quote. If that quote is escaped, the value ends in a backslash,
    which none of the nine parameters may contain.
    """
    cdef int place, start, stop
    cdef int seen = 0
    if end - at < 8 or memcmp(p + at, b"Digest ", 7) != 0:
        return False
    at += 6
    while at < end:
        at += 1
        while p[at] == c" ":
            at += 1
        place = -1 if end - at < SHORTEST else parameter_index_at(p, &at)
        if place < 0 or seen >> place & 1:
            return False
        seen |= 1 << place
        start = at
        if p[start] == c'"':
            start += 1
            stop = find_byte(p, start, end, c'"')
            at = stop + 1
        else:
            while TOKEN_CHARS[p[at]]:
                at += 1
            stop = at
        if stop < 0 or stop - start > LONGEST or (at < end and p[at] != c","):
            return False
        found.at[place] = start
        found.size[place] = stop - start
    return seen == (1 << KNOWN) - 1


cdef bint is_plain(Bytes p, int at, int size) noexcept:
    """Return True if the text is visible ASCII without escapes or quotes."""
    cdef int i
    for i in range(at, at + size):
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
    n = (n & 0x0F0F0F0F0F0F0F0FULL) + (n >> 6 & 0x0101010101010101ULL) * 9  # "a" has this bit
    n = (n << 4 | n >> 8) & 0x00FF00FF00FF00FFULL
    n = (n << 8 | n >> 16) & 0x0000FFFF0000FFFFULL
    return (n << 16 | n >> 32) & 0xFFFFFFFFULL


cdef inline int append_field(unsigned char *room, int at, Bytes p, int size) noexcept:
    """Append text and a colon to the buffer; return the new offset."""
    memcpy(room + at, p, size)
    room[at + size] = c":"
    return at + size + 1


cdef bint read_cached_ha1(
    UserCache answers, long long now, Bytes p, Parameters *found, bint sha256,
    unsigned char *secret
) except -1:
    """Copy a user's HA1 from the cache into `secret`, and return True.

    If the cache has no up-to-date HA1, fill `secret` with zeros and return False.
    """
    cdef unsigned char text[2 * LONGEST + 2]
    cdef int realm = found.size[REALM]
    cdef int name = found.size[USERNAME]
    cdef long long ttl = answers.ttl
    cdef bytes key, payload
    cdef int i
    cdef Bytes q
    text[0] = c"s"
    memcpy(text + 1, p + found.at[REALM], realm)
    text[1 + realm] = 0
    memcpy(text + 2 + realm, p + found.at[USERNAME], name)
    key = PyBytes_FromStringAndSize(<char *>text, 2 + realm + name)
    payload = answers.table.read(key)
    for i in range(32):
        secret[i] = 0
    if payload is None or PyBytes_GET_SIZE(payload) != RECORD_BYTES:
        return False
    q = payload
    if (
        q[0] != FOUND
        or now >= <long long>get_u32(q, 1) + ttl - ttl // 4  # due for a refresh
        or not q[HASHES_AT] & (2 if sha256 else 1)
    ):
        return False
    memcpy(secret, q + (SHA_256_AT if sha256 else MD5_AT), 32 if sha256 else 16)
    return True


cpdef User authenticate_fast(ServerRequest request, Authentication auth, bint is_register):
    """Authenticate a typical request by the fast path, and return its user.

    The credentials are removed from any request but a REGISTER (RFC 3261 §22.3). Return None,
    without side effects, if the general path in `authorize` must decide.
    """
    cdef DigestFastPath usual = auth.digest_fast_path
    if usual is None:
        usual = auth.digest_fast_path = DigestFastPath(auth)
    return usual.authenticate(request, auth, is_register)


@cython.final
cdef class DigestFastPath:
    def __init__(self, Authentication auth):
        rules = auth.rules
        self.served = frozenset()
        self.home = self.uri = b""
        self.offers = [algorithm in rules.algorithms for algorithm in range(4)]
        self.applies = (
            rules.use_domain
            and not rules.realm
            and b"auth" in rules.offered_qops
            and not auth.nonce_issuer.binds_nonce_to_source
        )

    cdef User authenticate(self, ServerRequest request, Authentication auth, bint is_register):
        """Return the authenticated user, or None if the fast path does not apply."""
        cdef Message message = request.message
        cdef Parameters found
        cdef int header = AUTHORIZATION if is_register else PROXY_AUTHORIZATION
        cdef int index = message._first_line_by_header_id[header] - 1
        cdef int *party = &message.to_offsets[0] if is_register else &message.from_offsets[0]
        cdef int algorithm
        cdef User user
        if not self.applies or index < 0 or message._next_line_of_same_header[index] != 0:
            return None
        if not is_register and message.has(AUTHORIZATION):  # may have to be removed too
            return None
        try:
            if not read_parameters(
                message.data, message.value_start[index], message.value_end[index], &found
            ):
                return None
            algorithm = self.accepted_algorithm(message, &found)
            if algorithm == 0 or not self.is_own_aor(request.worker, message, party, &found):
                return None
            if not is_register and is_anonymous_uri(parse_uri(message.from_uri)):
                return None  # an identity header may name the user instead
            user = self.verify_credentials(request, auth, &found, algorithm)
        except (BadMessage, ShmError):
            return None  # the general path reports the error
        if user is not None and not is_register:
            request.relay_state.header_changes().set_line_value(index, None)
        return user

    cdef int accepted_algorithm(self, Message message, Parameters *found) except -1:
        """Return the ID of the digest algorithm if the fast path can verify these credentials, else
        0.
        """
        cdef Bytes p = message.data
        cdef int algorithm = 0
        cdef bytes uri = message.request_uri
        if is_text(p, found.at[ALGORITHM], found.size[ALGORITHM], b"MD5", 3):
            algorithm = MD5
        elif is_text(p, found.at[ALGORITHM], found.size[ALGORITHM], b"SHA-256", 7):
            algorithm = SHA_256
        if (
            algorithm == 0
            or not self.offers[algorithm]
            or not is_text(p, found.at[QOP], found.size[QOP], b"auth", 4)
            or found.size[NONCE] != NONCE_BYTES
            or found.size[RESPONSE] != (64 if algorithm == SHA_256 else 32)
            or found.size[NC] != 8
            or found.size[CNONCE] == 0
            or not is_plain(p, found.at[CNONCE], found.size[CNONCE])
            or not is_plain(p, found.at[USERNAME], found.size[USERNAME])
            or found.size[URI] != PyBytes_GET_SIZE(uri)
            or memcmp(p + found.at[URI], PyBytes_AS_STRING(uri), found.size[URI]) != 0
        ):
            return 0
        return algorithm

    cdef bint is_own_aor(
        self, WorkerContext worker, Message message, int *party, Parameters *found
    ) except -1:
        """Return True if `party`, From or To, is `sip:username@realm` and the realm is local.

        A username with a colon is rejected: in a URI it would denote another user plus a password.
        """
        cdef Bytes p = message.data
        cdef int at = party[2]
        cdef int name = found.size[USERNAME]
        cdef int realm = found.size[REALM]
        cdef frozenset served = worker.identity.domains.served
        cdef int end = party[3]
        cdef bytes home
        if end - at > 11 and memcmp(p + end - 11, b";user=phone", 11) == 0:
            end -= 11
        if (
            name == 0
            or realm == 0
            or end - at < 5 + name + realm
            or memcmp(p + at, b"sip:", 4) != 0
            or memcmp(p + at + 4, p + found.at[USERNAME], name) != 0
            or p[at + 4 + name] != c"@"
            or memcmp(p + at + 5 + name, p + found.at[REALM], realm) != 0
            or not is_port_transport_suffix(p, at + 5 + name + realm, end)
            or find_byte(p, at + 4, at + 4 + name, c":") >= 0
        ):
            return False
        if (
            served is not self.served
            or PyBytes_GET_SIZE(self.home) != realm
            or memcmp(PyBytes_AS_STRING(self.home), p + found.at[REALM], realm) != 0
        ):
            home = p[found.at[REALM] : found.at[REALM] + realm]
            if home not in served:
                return False
            self.served = served
            self.home = home
        return True

    cdef User verify_credentials(
        self, ServerRequest request, Authentication auth, Parameters *found, int algorithm
    ):
        """Verify nonce and response, then record the nonce use; return the user or None."""
        cdef DigestNonceIssuer nonces = auth.nonce_issuer
        cdef WorkerContext worker = request.worker
        cdef Bytes p = request.message.data
        cdef Bytes given = p + found.at[NONCE]
        cdef long long issued_ms = parse_hex8(given) << 16 | (parse_hex8(given + 4) & 0xFFFF)
        cdef long long nc = parse_hex(p + found.at[NC], 8)
        cdef unsigned long long serial, twin
        cdef unsigned char head[29 + LONGEST]
        cdef bytes bound
        cdef int verdict
        cdef User user
        memcpy(head, given, 28)
        head[28] = 0
        memcpy(head + 29, PyBytes_AS_STRING(self.home), found.size[REALM])
        bound = PyBytes_FromStringAndSize(<char *>head, 29 + found.size[REALM])
        if (
            not matches_hex16(
                given, 28, siphash(nonces.siphash_key1, nonces.siphash_key0, algorithm, bound)
            )
            or nc < 1
            or not nonces.is_fresh(issued_ms, worker.wall_ms)
            or not self.verify_response(
                auth.user_lookup.cache, worker.wall, request.message, found, algorithm
            )
        ):
            return None
        serial = parse_hex8(given + 12) << 32 | parse_hex8(given + 20)
        if nonces.node != 0 and serial >> 48 != nonces.node:
            return None  # another node records the use of this nonce
        twin = nonces.retransmission_hash(request.message.data, request.source.hostport)
        try:
            verdict = auth.used_nonces.record_use(
                serial if serial else 1, issued_ms, <unsigned int>nc, twin, worker.wall
            )
        except LockTimeout:
            return None  # the nonce use was not recorded
        if verdict == ACCEPTED_WITH_EVICTION:
            worker.counters.add(NONCES_EVICTED, 1)
        elif verdict != ACCEPTED:
            return None  # a replay; checking it again has no side effects
        user = User.__new__(User)
        user.name = p[found.at[USERNAME] : found.at[USERNAME] + found.size[USERNAME]]
        user.realm = user.domain = self.home
        worker.counters.add(AUTH_ACCEPTED, 1)
        return user

    cdef bint verify_response(
        self, UserCache answers, long long now, Message message, Parameters *found, int algorithm
    ) except -1:
        """Return True if the response matches the cached HA1. Unknown users take the same time."""
        cdef Bytes p = message.data
        cdef bint sha256 = algorithm == SHA_256
        cdef unsigned char room[1200]
        cdef unsigned char expected[64]
        cdef unsigned char secret[32]
        cdef unsigned long long differs = 0
        cdef int at, i, digits
        cdef bint known = read_cached_ha1(answers, now, p, found, sha256, secret)
        if algorithm != self.hashed_by or message.method != self.method or not is_text(
            p, found.at[URI], found.size[URI], PyBytes_AS_STRING(self.uri), <int>len(self.uri)
        ):
            at = append_field(room, 0, p + message.start, <int>len(message.method))
            at = append_field(room, at, p + found.at[URI], found.size[URI])
            hash_hex(sha256, room, at - 1, self.target)
            self.uri = p[found.at[URI] : found.at[URI] + found.size[URI]]
            self.hashed_by = algorithm
            self.method = message.method
        digits = 64 if sha256 else 32
        put_hex(secret, digits // 2, room)
        room[digits] = c":"
        at = append_field(room, digits + 1, p + found.at[NONCE], found.size[NONCE])
        at = append_field(room, at, p + found.at[NC], 8)
        at = append_field(room, at, p + found.at[CNONCE], found.size[CNONCE])
        at = append_field(room, at, b"auth", 4)
        at = append_field(room, at, self.target, digits)
        hash_hex(sha256, room, at - 1, expected)
        for i in range(0, digits, 8):
            differs |= word_at(expected, i) ^ word_at(p, found.at[RESPONSE] + i)
        return known and differs == 0
