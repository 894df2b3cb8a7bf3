cimport cython
from proxy.features.media.zlib_format cimport compress, decompress
from proxy.shm.named_values cimport decode_pairs, encode_pairs
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message

@cython.final
cdef class PartySdp:
    cdef public bytes received_sdp, rewritten_sdp

@cython.final
cdef class MediaSession:
    cdef public str relay_name, relay_call_id_suffix, previous_relay, relay_set_number
    cdef public str caller_media_profile
    cdef public str callee_media_profile, relay_interface_names, codecs, is_recorded
    cdef public str recording_files
    cdef public bytes offerer_tag, answerer_tag, rollback_sdp, branches
    cdef public dict sdp_by_tag
    @cython.locals(pairs=list, without_sdp=Py_ssize_t, tag=bytes, party_sdp=PartySdp, text=bytes,
                   packed=bytes)
    cpdef bytes encode(self)
    cpdef bint has_sdp_of_both_parties(self, bytes tag, bytes other_tag) except -1
    cpdef str media_address_family(self, bytes party_tag, Address signalling_address)
    @cython.locals(sender_tag=bytes, receiver_tag=bytes)
    cpdef bint carries_sdp_answer(self, Message message) except -1
    @cython.locals(sender_tag=bytes, party_sdp=PartySdp)
    cpdef bytes cached_sdp_answer(self, Message message, bytes sdp)
    @cython.locals(sender_tag=bytes, receiver_tag=bytes, tag=bytes, is_glare=bint)
    cpdef update_offer_answer_state(self, Message message, bytes received_sdp, bytes rewritten_sdp)

@cython.locals(session=MediaSession, party_sdp=PartySdp, pairs=list, name=bytes, value=bytes)
cpdef MediaSession decode_media_session(bytes data)
cdef _append_text_pair_if_set(list pairs, bytes name, str value)
cdef _append_bytes_pair_if_set(list pairs, bytes name, bytes value)
cpdef tuple sender_receiver_tags(Message message)
