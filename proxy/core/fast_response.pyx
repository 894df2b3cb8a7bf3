"""Fast path that forwards an ordinary 1xx or 2xx by comparing it with its request, unparsed.

Such a response repeats the request's Vias, From, Call-ID and CSeq, and identical bytes need no
parser. `forward_response_fast` finds the branch in the first header line, compares those headers,
scans the others for anything that a proxy must act on, and forwards everything but our Via. For
dialog tracking it builds a `Message` from the same scan. In any other case it stops without side
effects, and the general path starts over.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.string cimport memcmp, memcpy

from proxy.registrar.lookup cimport Target
from proxy.core.branch cimport Branch
from proxy.core.forwarding cimport ForwardingState
from proxy.core.fork cimport Fork
from proxy.shm.process_table cimport Counters
from proxy.sip.address cimport Address
from proxy.sip.grammar cimport (
    PARAM_CHARS,
    PRINTABLE_CHARS,
    TOKEN_CHARS,
    Bytes,
    contains_text,
    slice_bytes,
    find_byte,
    header_id_at,
    name_length,
    ranges_equal,
    scan_number,
    span_param,
    span_printable,
    word_at,
)
from proxy.sip.message cimport Message
from proxy.sip.values cimport scan_via
from proxy.transaction.layer cimport Transaction, TransactionLayer
from proxy.transaction.matching cimport (
    TransactionEntry,
    TransactionTable,
    prefetch_bucket,
    hash_random_bytes,
)

from proxy import constants
from proxy.limits import bounds, counters
from proxy.sip import header_ids
from proxy.transaction import states

cdef int BRANCH_BYTES = constants.OWN_VIA_BRANCH_LENGTH
cdef int COOKIE_BYTES = len(constants.VIA_BRANCH_MAGIC_COOKIE)
cdef int MAX_DATAGRAM_BYTES = bounds.MAX_DATAGRAM_BYTES
cdef int MAX_HEADER_LINES = bounds.MAX_HEADER_LINES
cdef int MAX_HEADER_LINE_BYTES = bounds.MAX_HEADER_LINE_BYTES
cdef int MAX_HEADER_NAME_BYTES = bounds.MAX_HEADER_NAME_BYTES
cdef int MAX_TAG_BYTES = bounds.MAX_FROM_TO_TAG_BYTES
cdef int CALL_ID = header_ids.CALL_ID
cdef int CONTACT = header_ids.CONTACT
cdef int CONTENT_LENGTH = header_ids.CONTENT_LENGTH
cdef int CSEQ = header_ids.CSEQ
cdef int FROM = header_ids.FROM
cdef int MAX_FORWARDS = header_ids.MAX_FORWARDS
cdef int PRIVACY = header_ids.PRIVACY
cdef int P_ASSERTED_IDENTITY = header_ids.P_ASSERTED_IDENTITY
cdef int REMOTE_PARTY_ID = header_ids.REMOTE_PARTY_ID
cdef int TO = header_ids.TO
cdef int VIA = header_ids.VIA
cdef unsigned long long SINGLE_VALUE_BITS = header_ids.SINGLE_VALUE_HEADER_BITS
cdef unsigned long long REQUIRED_BITS = header_ids.REQUIRED_HEADER_BITS
cdef int RESPONSES_RECEIVED = counters.RESPONSES_RECEIVED
cdef int STATEFUL_RESPONSES_RECEIVED = counters.STATEFUL_RESPONSES_RECEIVED
cdef int RECEIVED_1XX = states.TransactionEvent.RECEIVED_1XX
cdef int RECEIVED_2XX = states.TransactionEvent.RECEIVED_2XX
cdef unsigned long long SIP_VERSION_WORD = int.from_bytes(b"SIP/2.0 ", "little")
cdef unsigned long long TAG_PARAM_WORD = int.from_bytes(b";tag=", "little")
cdef unsigned long long VIA_WORD = int.from_bytes(b"Via: ", "little")
cdef unsigned long long FROM_WORD = int.from_bytes(b"From: ", "little")
cdef unsigned long long TO_WORD = int.from_bytes(b"To: ", "little")
cdef unsigned long long CSEQ_WORD = int.from_bytes(b"CSeq: ", "little")
cdef unsigned long long CALL_ID_WORD = int.from_bytes(b"Call-ID:", "little")
cdef unsigned long long CONTACT_WORD = int.from_bytes(b"Contact:", "little")
cdef unsigned long long MASK_4_BYTES = 0xFFFFFFFF
cdef unsigned long long MASK_6_BYTES = 0xFFFFFFFFFFFF
cdef unsigned long long MASK_5_BYTES = 0xFFFFFFFFFF


cdef struct ResponseOffsets:
    int body_start
    int body_end
    int contact  # offset of the Contact value; 0 for none
    int contact_end


cdef inline int ends_line(Bytes p, int i) noexcept:
    """Return True if a header line ends at offset `i` and is not folded."""
    return p[i] == c"\r" and p[i + 1] == c"\n" and p[i + 2] != c" " and p[i + 2] != c"\t"


cdef inline int branch_at(WorkerContext worker, Bytes p, int end, int listener) noexcept:
    """Return the offset of the branch parameter in a response's top Via.

    The result is 0 unless the first header line is a Via exactly as this server writes it.
    """
    cdef int offset
    cdef bytes via_prefix
    cdef int size
    if end < 32 or end > MAX_DATAGRAM_BYTES or word_at(p, 0) != SIP_VERSION_WORD:
        return 0
    if not 0 <= listener < len(worker.server_identity.via_prefixes):
        return 0
    offset = find_byte(p, 12, end, c"\n") + 1
    via_prefix = <bytes>worker.server_identity.via_prefixes[listener]
    size = <int>PyBytes_GET_SIZE(via_prefix)
    if offset == 0 or offset + size + BRANCH_BYTES + 3 > end:
        return 0
    if memcmp(p + offset, PyBytes_AS_STRING(via_prefix), size) != 0:
        return 0
    offset += size
    size = offset + BRANCH_BYTES
    return offset if ends_line(p, size) or p[size] == c";" else 0


cdef inline int via_end_after_flow(Bytes p, int i, int end, Address source) noexcept:
    """Return the offset at which this server's Via ends in a response, given its branch's end `i`.

    The result is 0 if the connection named in the Via is not the one on which the request came from
    `source`.
    """
    cdef int size
    if source.flow == 0:
        return i if ends_line(p, i) else 0
    size = <int>PyBytes_GET_SIZE(source.via_flow_param)
    if i + size + 6 > end or p[i] != c";" or p[i + 1] != c"i" or p[i + 2] != c"=":
        return 0
    i += 3
    if size == 0 or memcmp(p + i, PyBytes_AS_STRING(source.via_flow_param), size) != 0:
        return 0
    return i + size if ends_line(p, i + size) else 0


cdef bint may_use_response_fast_path(WorkerContext worker, bytes data, int listener) except -1:
    """Return True if the fast path may apply, and prefetch the transaction's hash bucket."""
    cdef Bytes p = data
    cdef int branch_start = branch_at(worker, p, <int>PyBytes_GET_SIZE(data), listener)
    cdef TransactionTable clients
    if branch_start == 0:
        return False
    clients = worker.transaction_layer.client_transactions
    prefetch_bucket(
        clients.buckets, hash_random_bytes(p + branch_start, COOKIE_BYTES) & clients.bucket_mask
    )
    return True


cdef Transaction client_of(TransactionTable clients, Bytes branch):
    """Return the latest client transaction with this branch, or None."""
    cdef Py_hash_t key_hash = hash_random_bytes(branch, COOKIE_BYTES)
    cdef TransactionEntry entry = clients.buckets[key_hash & clients.bucket_mask]
    while entry is not None:
        if (
            entry.key_hash == key_hash
            and PyBytes_GET_SIZE(entry.key) == BRANCH_BYTES
            and memcmp(PyBytes_AS_STRING(entry.key), branch, BRANCH_BYTES) == 0
        ):
            return <Transaction>entry
        entry = entry.next_in_bucket
    return None


cpdef bint forward_response_fast(WorkerContext worker, bytes data, int listener) except -1:
    """Forward a response upstream by the fast path; False (no side effects) if it cannot."""
    cdef Bytes p = data
    cdef int end = <int>PyBytes_GET_SIZE(data)
    cdef int branch_start = branch_at(worker, p, end, listener)
    cdef int status, via_start, via_end
    cdef ResponseOffsets offsets
    cdef TransactionLayer layer
    cdef Transaction client
    cdef Branch branch
    cdef Fork fork
    cdef Counters stats
    cdef bytes datagram = None
    cdef Message message = None  # built only for dialog tracking
    cdef char *out
    if branch_start == 0:
        return False
    status = 100 * (p[8] - 48) + 10 * (p[9] - 48) + p[10] - 48
    if not 100 <= status < 300 or p[9] > c"9" or p[10] > c"9" or p[9] < c"0" or p[10] < c"0":
        return False
    layer = worker.transaction_layer
    client = client_of(layer.client_transactions, p + branch_start)
    if client is None or type(client.transaction_user) is not Branch:
        return False
    if client.address.flow and has_connection_closed(worker, client):
        return False  # the phone may have opened another one for this response
    branch = <Branch>client.transaction_user
    if branch.client_transaction is not client or type(branch.fork) is not Fork:
        return False
    fork = <Fork>branch.fork
    if fork.forwarding is None or fork.original_cseq or fork.response_rewriter is not None:
        return False
    via_start = span_printable(p, 11, end, PRINTABLE_CHARS)
    via_end = via_end_after_flow(p, branch_start + BRANCH_BYTES, end, fork.forwarding.source) + 2
    if via_end == 2:
        return False
    if (
        p[11] != c" " or p[via_start] != c"\r" or p[via_start + 1] != c"\n"
        or via_start > MAX_HEADER_LINE_BYTES
    ):
        return False
    via_start += 2
    if fork.dialog_observer is not None and fork.is_invite and status > 100:
        message = Message.__new__(Message)
        message._init_fields(data)
        record_header_line(message, 0, VIA, via_start, via_start + 5, via_end - 2)
    if not headers_match_request(p, via_end, end, fork.forwarding, &offsets, message):
        return False
    if offsets.contact and status > 100 and not is_contact_reachable(
        p, &offsets, fork, branch, client
    ):
        return False
    if offsets.contact and fork.forwarding.adds_record_route and may_need_route_repair(fork, data, branch):
        return False
    if message is not None:
        complete_message(message, status, fork.forwarding.message, client.key)
        if status >= 200 and branch.is_gateway and fork.dialog_observer.forks.may_be_late_answer(fork, message):
            return False

    stats = worker.counters
    stats.add(RESPONSES_RECEIVED, 1)
    stats.add(STATEFUL_RESPONSES_RECEIVED, 1)
    layer.count_message_size_against_capacity(client, end)
    if status > 100:
        datagram = PyBytes_FromStringAndSize(NULL, via_start + offsets.body_end - via_end)
        out = PyBytes_AS_STRING(datagram)
        memcpy(out, p, via_start)
        memcpy(out + via_start, p + via_end, offsets.body_end - via_end)
    if layer.apply_event_to_state_machine(
        client, RECEIVED_1XX if status < 200 else RECEIVED_2XX, None, worker.now
    ):
        branch.forwarded_response = datagram
        branch.response_header_edits = ()
        if message is None or (offsets.contact and not branch.target.received):
            branch.responder_address = b""  # already checked by `is_contact_reachable`
        elif offsets.contact:
            fork.store_callee_nat_address(message, branch, client)
        if status < 200:
            fork.on_provisional_response(branch, status, message, worker.now)
        else:
            fork.on_2xx(branch, status, message, worker.now)
    return True


cdef bint has_connection_closed(WorkerContext worker, Transaction client) except -1:
    """Return True if the connection on which a request was sent is no longer open."""
    return worker.open_connection_tables is not None and not worker.open_connection_tables.is_open(client.address.flow)


cdef inline bint may_need_route_repair(Fork fork, bytes data, Branch branch) except -1:
    """Return True if `restore_record_route` may change a response."""
    cdef bytes own_route = fork.worker.server_identity.record_route_prefix(branch.listener, branch.target.our_name)
    if contains_text(data, own_route):
        return False
    return fork.is_in_dialog or not fork.hides_topology or contains_text(data, b";k=")


cdef inline void record_header_line(
    Message response, int index, int header_id, int start, int value_start, int end
) noexcept:
    """Record a header line's offsets in a `Message`, as `parse` does."""
    response.header_id[index] = header_id
    response.name_start[index] = start
    response.value_start[index] = value_start
    response.value_end[index] = end
    if header_id:
        if response._first_line_by_header_id[header_id]:
            response._next_line_of_same_header[response._last_line_by_header_id[header_id] - 1] = (
                index + 1
            )
        else:
            response._first_line_by_header_id[header_id] = index + 1
        response._last_line_by_header_id[header_id] = index + 1


cdef inline void copy_shifted_offsets(int *target, int *source, int shift) noexcept:
    """Copy the offsets of a scanned name-addr, moved by `shift` bytes."""
    cdef int i
    for i in range(18):
        target[i] = source[i] + shift if source[i] >= 0 else -1
    target[8] = source[8]


cdef int complete_message(Message response, int status, Message request, bytes branch) except -1:
    """Fill in the fields of a response's `Message` that the fast path has not parsed.

    They are copied from `request`, whose headers the response repeats.
    """
    cdef Bytes p = response.data
    cdef int from_index = response._first_line_by_header_id[FROM] - 1
    cdef int to_index = response._first_line_by_header_id[TO] - 1
    response.status = status
    response.method = response.cseq_method = request.cseq_method
    response.cseq = request.cseq
    response.call_id = request.call_id
    response.branch = branch
    response.via_count = request.via_count + 1
    scan_via(p, response.value_start[0], response.value_end[0], response.via_offsets)
    copy_shifted_offsets(
        response.from_offsets,
        request.from_offsets,
        response.value_start[from_index]
        - request.value_start[request._first_line_by_header_id[FROM] - 1],
    )
    copy_shifted_offsets(
        response.to_offsets,
        request.to_offsets,
        response.value_start[to_index]
        - request.value_start[request._first_line_by_header_id[TO] - 1],
    )
    response.from_tag = request.from_tag
    response.to_tag = request.to_tag
    if request.to_offsets[6] < 0 and response.value_end[to_index] > response.to_offsets[5]:
        response.to_offsets[6] = response.to_offsets[5] + 5  # ;tag=
        response.to_offsets[5] = response.to_offsets[7] = response.value_end[to_index]
        response.to_tag = slice_bytes(response.data, response.to_offsets[6], response.to_offsets[7])
    return 0


cdef inline int match_common_header(Bytes p, int *i, int end) noexcept:
    """Return the ID of a common header at the offset and skip its colon; 0 for any other."""
    cdef unsigned long long word
    if i[0] + 8 > end:
        return 0
    word = word_at(p, i[0])
    if word & MASK_5_BYTES == VIA_WORD:
        i[0] += 5
        return VIA
    if word & MASK_6_BYTES == FROM_WORD:
        i[0] += 6
        return FROM
    if word & MASK_4_BYTES == TO_WORD:
        i[0] += 4
        return TO
    if word == CALL_ID_WORD:
        i[0] += 8
        return CALL_ID
    if word & MASK_6_BYTES == CSEQ_WORD:
        i[0] += 6
        return CSEQ
    if word == CONTACT_WORD:
        i[0] += 8
        return CONTACT
    return 0


cdef inline int skip_if_equal(Bytes p, int i, int end, Bytes text, int start, int stop) noexcept:
    """Return the end offset if `p` at `i` equals text[start:stop], else -1."""
    cdef int match_end = i + stop - start
    return match_end if match_end <= end and ranges_equal(p, i, text, start, stop - start) else -1


cdef bint headers_match_request(
    Bytes p, int i, int end, ForwardingState forwarding, ResponseOffsets *offsets, Message response
) except -1:
    """Return True if a response repeats its request's Via, From, To, Call-ID and CSeq.

    All other headers must be well-formed. The scan starts at offset `i`, after this server's own
    Via. If `response` is given, all header lines are recorded in it.
    """
    cdef Message request = forwarding.message
    cdef Bytes q = request.data
    cdef unsigned long long seen_mask = 0
    cdef unsigned long long one = 1
    cdef int count = 1
    cdef int via = request._first_line_by_header_id[VIA] - 1  # the next expected Via
    cdef int start, value_start, header_id, index, size, length_start, length_end
    cdef long long length
    if request.via_offsets[13] != request.value_end[via]:
        return False  # several values in one line
    length_start = length_end = offsets.contact = offsets.contact_end = 0
    offsets.body_start = offsets.body_end = 0
    while p[i] != c"\r":
        start = i
        header_id = match_common_header(p, &i, end)
        if header_id == 0:
            size = name_length(p, i, end)
            header_id = header_id_at(p, i, i + size, end) if size else 0
            i += size
            if header_id == 0:
                i = start
                while TOKEN_CHARS[p[i]]:
                    i += 1
                if p[i] != c":" or i == start or i - start > MAX_HEADER_NAME_BYTES:
                    return False
                header_id = header_id_at(p, start, i, end)
            i += 1
        while p[i] == c" " or p[i] == c"\t":
            i += 1
        value_start = i
        if header_id == VIA:
            if via < 0:
                return False
            if via == request._first_line_by_header_id[VIA] - 1:
                i = skip_if_equal(
                    p, i, end, forwarding.top_via, 0, <int>PyBytes_GET_SIZE(forwarding.top_via)
                )
            else:
                i = skip_if_equal(p, i, end, q, request.value_start[via], request.value_end[via])
            if i < 0:
                return False
            via = request._next_line_of_same_header[via] - 1
        elif header_id and header_id <= CSEQ:  # From, To, Call-ID, CSeq
            index = request._first_line_by_header_id[header_id] - 1
            i = skip_if_equal(p, i, end, q, request.value_start[index], request.value_end[index])
            if i < 0:
                return False
            if (
                header_id == TO and request.to_offsets[6] < 0
                and i + 8 <= end and word_at(p, i) & MASK_5_BYTES == TAG_PARAM_WORD
            ):
                size = i + 5
                i = span_param(p, size, end, PARAM_CHARS)
                if i == size or i - size > MAX_TAG_BYTES:
                    return False
        else:
            size = i
            i = span_printable(p, i, end, PRINTABLE_CHARS)
            if p[i - 1] == c" ":
                return False  # needs trimming
            if header_id == CONTACT:
                if offsets.contact == 0:
                    offsets.contact = size
                    offsets.contact_end = i
            elif header_id == CONTENT_LENGTH:
                length_start = size
                length_end = i
            elif header_id in (PRIVACY, P_ASSERTED_IDENTITY, REMOTE_PARTY_ID, MAX_FORWARDS):
                return False
        if not ends_line(p, i):
            return False
        if count == MAX_HEADER_LINES:
            return False
        if response is not None:
            record_header_line(response, count, header_id, start, value_start, i)
        i += 2
        count += 1
        if i - start > MAX_HEADER_LINE_BYTES:
            return False
        if header_id:
            if seen_mask & SINGLE_VALUE_BITS & one << header_id:
                return False
            seen_mask |= one << header_id
    if p[i + 1] != c"\n" or via >= 0 or seen_mask & REQUIRED_BITS != REQUIRED_BITS:
        return False
    offsets.body_start = i + 2
    if not length_start:
        return False  # the parser may have to add Content-Length
    length = scan_number(p, length_start, length_end, MAX_DATAGRAM_BYTES)
    if not 0 <= length <= end - offsets.body_start:
        return False
    offsets.body_end = offsets.body_start + <int>length
    if response is not None:
        response._present_headers_mask = seen_mask
        response.header_count = count
        response.name_start[count] = response.headers_end = i
        response.first_line_end = response.name_start[0]
        response.body_start = offsets.body_start
        response.body_end = offsets.body_end
        response.content_length = offsets.body_end - offsets.body_start
    return True


cdef bint is_contact_reachable(
    Bytes p, ResponseOffsets *offsets, Fork fork, Branch branch, Transaction client
) except -1:
    """Return True if a response's Contact needs no NAT handling before it is forwarded.

    That is so if the Contact is reachable as it is, or if the caller already has the callee's real
    address.
    """
    cdef Target target = branch.target
    cdef Address address = client.address
    cdef bytes text
    cdef int start, size
    if fork.is_in_dialog and fork.dialog_observer is not None:
        return fork.forwarding.message.method == "BYE"  # nothing is sent to that Contact any more
    if target.path:
        return False
    if target.received or fork.is_in_dialog:
        text = target.uri
        size = <int>PyBytes_GET_SIZE(text)
        start = offsets.contact + 1
        if (
            offsets.contact_end - start != size + 1
            or p[start - 1] != c"<"
            or p[start + size] != c">"
            or memcmp(p + start, PyBytes_AS_STRING(text), size) != 0
        ):
            return False
        if target.received:
            return True
    text = address.host
    size = <int>PyBytes_GET_SIZE(text)
    start = find_byte(p, offsets.contact, offsets.contact_end, c"@") + 1
    return (
        start > 0
        and start + size < offsets.contact_end
        and memcmp(p + start, PyBytes_AS_STRING(text), size) == 0
        and (p[start + size] == c":" or p[start + size] == c">" or p[start + size] == c";")
    )
