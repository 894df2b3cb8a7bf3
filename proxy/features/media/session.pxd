cimport cython
from proxy.features.media.zlib_format cimport compress, decompress
from proxy.shm.named_values cimport decode_pairs, encode_pairs
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message

@cython.final
cdef class PartySdp:
    cdef public bytes received, rewritten

@cython.final
cdef class MediaSession:
    cdef public str relay_name, session_number, previous_relay, relay_set_number, caller_profile
    cdef public str callee_profile, networks, codecs, is_recorded
    cdef public str recording_files
    cdef public bytes offerer, answerer, rollback_sdp, branches
    cdef public dict sdp_by_tag
    @cython.locals(pairs=list, without_sdp=Py_ssize_t, tag=bytes, party_sdp=PartySdp, text=bytes,
                   packed=bytes)
    cpdef bytes encode(self)
    cpdef bint has_sdp_of_both_parties(self, bytes tag, bytes other_tag) except -1
    cpdef str media_address_family(self, bytes tag, Address receiver)
    @cython.locals(sender_tag=bytes, receiver_tag=bytes)
    cpdef bint carries_sdp_answer(self, Message message) except -1
    @cython.locals(sender_tag=bytes, party_sdp=PartySdp)
    cpdef bytes cached_sdp_answer(self, Message message, bytes sdp)
    @cython.locals(sender_tag=bytes, receiver_tag=bytes, tag=bytes, is_glare=bint)
    cpdef record_sdp(self, Message message, bytes received, bytes rewritten)

@cython.locals(session=MediaSession, party_sdp=PartySdp, pairs=list, name=bytes, value=bytes)
cpdef MediaSession decode_media_session(bytes data)
cdef _add_text(list pairs, bytes name, str value)
cdef _add_bytes(list pairs, bytes name, bytes value)
cpdef tuple sender_receiver_tags(Message message)
