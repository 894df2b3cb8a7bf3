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
from proxy.core.relay cimport Relay
from proxy.core.fork cimport Fork
from proxy.shm.process_table cimport Counters
from proxy.sip.address cimport Address
from proxy.sip.grammar cimport (
    PARAM_CHARS,
    PRINTABLE_CHARS,
    TOKEN_CHARS,
    Bytes,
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

cdef int BRANCH_BYTES = constants.OWN_VIA_BRANCH_BYTES
cdef int COOKIE_BYTES = len(constants.VIA_BRANCH_MAGIC_COOKIE)
cdef int DATAGRAM_BYTES = bounds.MAX_DATAGRAM_BYTES
cdef int MAX_HEADER_LINES = bounds.MAX_HEADER_LINES
cdef int HEADER_LINE_BYTES = bounds.MAX_HEADER_LINE_BYTES
cdef int HEADER_NAME_BYTES = bounds.MAX_HEADER_NAME_BYTES
cdef int TAG_BYTES = bounds.MAX_FROM_TO_TAG_BYTES
cdef int CALL_ID = header_ids.CALL_ID
cdef int CONTACT = header_ids.CONTACT
cdef int CONTENT_LENGTH = header_ids.CONTENT_LENGTH
cdef int CSEQ = header_ids.CSEQ
cdef int FROM = header_ids.FROM
cdef int MAX_FORWARDS = header_ids.MAX_FORWARDS
cdef int PRIVACY = header_ids.PRIVACY
cdef int REMOTE_PARTY_ID = header_ids.REMOTE_PARTY_ID
cdef int TO = header_ids.TO
cdef int VIA = header_ids.VIA
cdef unsigned long long SINGLETON_BITS = header_ids.SINGLE_VALUE_HEADER_BITS
cdef unsigned long long REQUIRED_BITS = header_ids.REQUIRED_HEADER_BITS
cdef int RCV_REPLIES = counters.RCV_REPLIES
cdef int TM_RECEIVED_REPLIES = counters.TM_RECEIVED_REPLIES
cdef int PROVISIONAL = states.Stimulus.RECEIVED_1XX
cdef int SUCCESS = states.Stimulus.RECEIVED_2XX
cdef unsigned long long VERSION = int.from_bytes(b"SIP/2.0 ", "little")
cdef unsigned long long TAG_IS = int.from_bytes(b";tag=", "little")
cdef unsigned long long VIA_IS = int.from_bytes(b"Via: ", "little")
cdef unsigned long long FROM_IS = int.from_bytes(b"From: ", "little")
cdef unsigned long long TO_IS = int.from_bytes(b"To: ", "little")
cdef unsigned long long CSEQ_IS = int.from_bytes(b"CSeq: ", "little")
cdef unsigned long long CALL_ID_IS = int.from_bytes(b"Call-ID:", "little")
cdef unsigned long long CONTACT_IS = int.from_bytes(b"Contact:", "little")
cdef unsigned long long FOUR = 0xFFFFFFFF
cdef unsigned long long SIX = 0xFFFFFFFFFFFF
cdef unsigned long long FIVE = 0xFFFFFFFFFF  # masks for the first bytes of a word


cdef struct Found:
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
    cdef int line
    cdef bytes via
    cdef int size
    if end < 32 or end > DATAGRAM_BYTES or word_at(p, 0) != VERSION:
        return 0
    if not 0 <= listener < len(worker.identity.via_prefixes):
        return 0
    line = find_byte(p, 12, end, c"\n") + 1
    via = <bytes>worker.identity.via_prefixes[listener]
    size = <int>PyBytes_GET_SIZE(via)
    if line == 0 or line + size + BRANCH_BYTES + 3 > end:
        return 0
    if memcmp(p + line, PyBytes_AS_STRING(via), size) != 0:
        return 0
    line += size
    size = line + BRANCH_BYTES
    return line if ends_line(p, size) or p[size] == c";" else 0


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
    cdef int at = branch_at(worker, p, <int>PyBytes_GET_SIZE(data), listener)
    cdef TransactionTable clients
    if at == 0:
        return False
    clients = worker.transaction_layer.client_transactions
    prefetch_bucket(clients.buckets, hash_random_bytes(p + at, COOKIE_BYTES) & clients.bucket_mask)
    return True


cdef Transaction client_of(TransactionTable clients, Bytes branch):
    """Return the latest client transaction with this branch, or None."""
    cdef Py_hash_t mark = hash_random_bytes(branch, COOKIE_BYTES)
    cdef TransactionEntry one = clients.buckets[mark & clients.bucket_mask]
    while one is not None:
        if (
            one.key_hash == mark
            and PyBytes_GET_SIZE(one.key) == BRANCH_BYTES
            and memcmp(PyBytes_AS_STRING(one.key), branch, BRANCH_BYTES) == 0
        ):
            return <Transaction>one
        one = one.next_in_bucket
    return None


cpdef bint forward_response_fast(WorkerContext worker, bytes data, int listener) except -1:
    """Forward a response upstream by the fast path; False (no side effects) if it cannot."""
    cdef Bytes p = data
    cdef int end = <int>PyBytes_GET_SIZE(data)
    cdef int at = branch_at(worker, p, end, listener)
    cdef int status, line, after
    cdef Found found
    cdef TransactionLayer layer
    cdef Transaction client
    cdef Branch branch
    cdef Fork context
    cdef Counters counts
    cdef bytes datagram = None
    cdef Message message = None  # built only for dialog tracking
    cdef char *room
    if at == 0:
        return False
    status = 100 * (p[8] - 48) + 10 * (p[9] - 48) + p[10] - 48
    if not 100 <= status < 300 or p[9] > c"9" or p[10] > c"9" or p[9] < c"0" or p[10] < c"0":
        return False
    layer = worker.transaction_layer
    client = client_of(layer.client_transactions, p + at)
    if client is None or type(client.transaction_user) is not Branch:
        return False
    branch = <Branch>client.transaction_user
    if branch.client_transaction is not client or type(branch.fork) is not Fork:
        return False
    context = <Fork>branch.fork
    if context.relay is None or context.original_cseq or context.response_rewriter is not None:
        return False
    line = span_printable(p, 11, end, PRINTABLE_CHARS)
    after = via_end_after_flow(p, at + BRANCH_BYTES, end, context.relay.source) + 2
    if after == 2:
        return False
    if p[11] != c" " or p[line] != c"\r" or p[line + 1] != c"\n" or line > HEADER_LINE_BYTES:
        return False
    line += 2
    if context.dialog_observer is not None and context.is_invite and status > 100:
        message = Message.__new__(Message)
        message._init_fields(data)
        record_header_line(message, 0, VIA, line, line + 5, after - 2)
    if not headers_match_request(p, after, end, context.relay, &found, message):
        return False
    if found.contact and status > 100 and not is_contact_reachable(p, &found, context, branch,
        client):
        return False
    if message is not None:
        complete_message(message, status, context.relay.message, client.key)

    counts = worker.counters
    counts.add(RCV_REPLIES, 1)
    counts.add(TM_RECEIVED_REPLIES, 1)
    layer.reserve_capacity(client, end)
    if status > 100:
        datagram = PyBytes_FromStringAndSize(NULL, line + found.body_end - after)
        room = PyBytes_AS_STRING(datagram)
        memcpy(room, p, line)
        memcpy(room + line, p + after, found.body_end - after)
    if layer.run_transition(client, PROVISIONAL if status < 200 else SUCCESS, None, worker.now):
        branch.forwarded_response = datagram
        branch.response_header_edits = ()
        if message is None or (found.contact and not branch.target.received):
            branch.responder_address = b""  # already checked by `is_contact_reachable`
        elif found.contact:
            context.record_callee_address(message, branch, client)
        if status < 200:
            context.on_provisional_response(branch, status, message, worker.now)
        else:
            context.on_2xx(branch, status, message, worker.now)
    return True


cdef inline void record_header_line(
    Message made, int index, int number, int start, int value, int end
) noexcept:
    """Record a header line's offsets in a `Message`, as `parse` does."""
    made.header_id[index] = number
    made.name_start[index] = start
    made.value_start[index] = value
    made.value_end[index] = end
    if number:
        if made._first_line_by_header_id[number]:
            made._next_line_of_same_header[made._last_line_by_header_id[number] - 1] = index + 1
        else:
            made._first_line_by_header_id[number] = index + 1
        made._last_line_by_header_id[number] = index + 1


cdef inline void copy_shifted_offsets(int *to, int *at, int by) noexcept:
    """Copy the offsets of a scanned name-addr, shifted by `by` bytes."""
    cdef int slot
    for slot in range(18):
        to[slot] = at[slot] + by if at[slot] >= 0 else -1
    to[8] = at[8]


cdef int complete_message(Message made, int status, Message sent, bytes branch) except -1:
    """Fill in the fields of a response's `Message` that the fast path has not parsed.

    They are copied from the request `sent`, whose headers the response repeats.
    """
    cdef Bytes p = made.data
    cdef int at = made._first_line_by_header_id[FROM] - 1
    cdef int to = made._first_line_by_header_id[TO] - 1
    made.status = status
    made.method = made.cseq_method = sent.cseq_method
    made.cseq = sent.cseq
    made.call_id = sent.call_id
    made.branch = branch
    made.via_count = sent.via_count + 1
    scan_via(p, made.value_start[0], made.value_end[0], made.via_offsets)
    copy_shifted_offsets(
        made.from_offsets,
        sent.from_offsets,
        made.value_start[at] - sent.value_start[sent._first_line_by_header_id[FROM] - 1],
    )
    copy_shifted_offsets(made.to_offsets, sent.to_offsets,
        made.value_start[to] - sent.value_start[sent._first_line_by_header_id[TO] - 1])
    made.from_tag = sent.from_tag
    made.to_tag = sent.to_tag
    if sent.to_offsets[6] < 0 and made.value_end[to] > made.to_offsets[5]:
        made.to_offsets[6] = made.to_offsets[5] + 5  # ;tag=
        made.to_offsets[5] = made.to_offsets[7] = made.value_end[to]
        made.to_tag = slice_bytes(made.data, made.to_offsets[6], made.to_offsets[7])
    return 0


cdef inline int match_common_header(Bytes p, int *i, int end) noexcept:
    """Return the ID of a common header at the offset and skip its colon; 0 for any other."""
    cdef unsigned long long word
    if i[0] + 8 > end:
        return 0
    word = word_at(p, i[0])
    if word & FIVE == VIA_IS:
        i[0] += 5
        return VIA
    if word & SIX == FROM_IS:
        i[0] += 6
        return FROM
    if word & FOUR == TO_IS:
        i[0] += 4
        return TO
    if word == CALL_ID_IS:
        i[0] += 8
        return CALL_ID
    if word & SIX == CSEQ_IS:
        i[0] += 6
        return CSEQ
    if word == CONTACT_IS:
        i[0] += 8
        return CONTACT
    return 0


cdef inline int skip_if_equal(Bytes p, int i, int end, Bytes text, int start, int stop) noexcept:
    """Return the end offset if `p` at `i` equals text[start:stop], else -1."""
    cdef int after = i + stop - start
    return after if after <= end and ranges_equal(p, i, text, start, stop - start) else -1


cdef bint headers_match_request(
    Bytes p, int i, int end, Relay relay, Found *found, Message made
) except -1:
    """Return True if a response repeats its request's Via, From, To, Call-ID and CSeq.

    All other headers must be well-formed. The scan starts at offset `i`, after this server's own
    Via. If the `Message` `made` is given, all header lines are recorded in it.
    """
    cdef Message sent = relay.message
    cdef Bytes q = sent.data
    cdef unsigned long long seen = 0
    cdef unsigned long long one = 1
    cdef int count = 1
    cdef int via = sent._first_line_by_header_id[VIA] - 1  # the next expected Via
    cdef int start, value, number, index, size, length_at, length_end
    cdef long long length
    if sent.via_offsets[13] != sent.value_end[via]:
        return False  # several values in one line
    length_at = length_end = found.contact = found.contact_end = 0
    found.body_start = found.body_end = 0
    while p[i] != c"\r":
        start = i
        number = match_common_header(p, &i, end)
        if number == 0:
            size = name_length(p, i, end)
            number = header_id_at(p, i, i + size, end) if size else 0
            i += size
            if number == 0:
                i = start
                while TOKEN_CHARS[p[i]]:
                    i += 1
                if p[i] != c":" or i == start or i - start > HEADER_NAME_BYTES:
                    return False
                number = header_id_at(p, start, i, end)
            i += 1
        while p[i] == c" " or p[i] == c"\t":
            i += 1
        value = i
        if number == VIA:
            if via < 0:
                return False
            if via == sent._first_line_by_header_id[VIA] - 1:
                i = skip_if_equal(p, i, end, relay.top_via, 0, <int>PyBytes_GET_SIZE(relay.top_via))
            else:
                i = skip_if_equal(p, i, end, q, sent.value_start[via], sent.value_end[via])
            if i < 0:
                return False
            via = sent._next_line_of_same_header[via] - 1
        elif number and number <= CSEQ:  # From, To, Call-ID, CSeq
            index = sent._first_line_by_header_id[number] - 1
            i = skip_if_equal(p, i, end, q, sent.value_start[index], sent.value_end[index])
            if i < 0:
                return False
            if (
                number == TO and sent.to_offsets[6] < 0
                and i + 8 <= end and word_at(p, i) & FIVE == TAG_IS
            ):
                size = i + 5
                i = span_param(p, size, end, PARAM_CHARS)
                if i == size or i - size > TAG_BYTES:
                    return False
        else:
            size = i
            i = span_printable(p, i, end, PRINTABLE_CHARS)
            if p[i - 1] == c" ":
                return False  # needs trimming
            if number == CONTACT:
                if found.contact == 0:
                    found.contact = size
                    found.contact_end = i
            elif number == CONTENT_LENGTH:
                length_at = size
                length_end = i
            elif number == PRIVACY or number == REMOTE_PARTY_ID or number == MAX_FORWARDS:
                return False
        if not ends_line(p, i):
            return False
        if count == MAX_HEADER_LINES:
            return False
        if made is not None:
            record_header_line(made, count, number, start, value, i)
        i += 2
        count += 1
        if i - start > HEADER_LINE_BYTES:
            return False
        if number:
            if seen & SINGLETON_BITS & one << number:
                return False
            seen |= one << number
    if p[i + 1] != c"\n" or via >= 0 or seen & REQUIRED_BITS != REQUIRED_BITS:
        return False
    found.body_start = i + 2
    if not length_at:
        return False  # the parser may have to add Content-Length
    length = scan_number(p, length_at, length_end, DATAGRAM_BYTES)
    if not 0 <= length <= end - found.body_start:
        return False
    found.body_end = found.body_start + <int>length
    if made is not None:
        made._present_headers_mask = seen
        made.header_count = count
        made.name_start[count] = made.headers_end = i
        made.first_line_end = made.name_start[0]
        made.body_start = found.body_start
        made.body_end = found.body_end
        made.content_length = found.body_end - found.body_start
    return True


cdef bint is_contact_reachable(
    Bytes p, Found *found, Fork context, Branch branch, Transaction client
) except -1:
    """Return True if a response's Contact needs no NAT handling before it is forwarded.

    That is so if the Contact is reachable as it is, or if the caller already has the callee's real
    address.
    """
    cdef Target target = branch.target
    cdef Address seen = client.address
    cdef bytes text
    cdef int at, size
    if context.is_in_dialog and context.dialog_observer is not None:
        return context.relay.message.method == "BYE"  # nothing is sent to that Contact any more
    if target.path:
        return False
    if target.received or context.is_in_dialog:
        text = target.uri
        size = <int>PyBytes_GET_SIZE(text)
        at = found.contact + 1
        if (
            found.contact_end - at != size + 1
            or p[at - 1] != c"<"
            or p[at + size] != c">"
            or memcmp(p + at, PyBytes_AS_STRING(text), size) != 0
        ):
            return False
        if target.received:
            return True
    text = seen.host
    size = <int>PyBytes_GET_SIZE(text)
    at = find_byte(p, found.contact, found.contact_end, c"@") + 1
    return (
        at > 0
        and at + size < found.contact_end
        and memcmp(p + at, PyBytes_AS_STRING(text), size) == 0
        and (p[at + size] == c":" or p[at + size] == c">" or p[at + size] == c";")
    )
