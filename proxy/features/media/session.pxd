cimport cython
from proxy.features.media.compression cimport compress, decompress
from proxy.shm.named_values cimport add_pair, find_pair_end
from proxy.sip.address cimport Address
from proxy.sip.bytes_builder cimport BytesBuilder
from proxy.sip.grammar cimport Bytes, slice_equals
from proxy.sip.message cimport Message

cdef BytesBuilder _encode_buffer

@cython.final
cdef class PartySdp:
    cdef public bytes received_sdp, rewritten_sdp, dtls_role, nat_mapping, prack_sdp, rewritten_prack_sdp
    cdef public bint is_known_to_relay

@cython.final
cdef class MediaSession:
    cdef public str relay_name, relay_call_id_suffix, previous_relay, relay_set_number
    cdef public str caller_media_profile, callee_profile_guesses
    cdef public str callee_media_profile, relay_interface_names, codecs, is_recorded
    cdef public str recording_files, allows_handover, has_strict_source
    cdef public bytes offerer_tag, answerer_tag, rollback_sdp, branches, separate_link_tag
    cdef public dict sdp_by_tag
    @cython.locals(pairs=BytesBuilder, without_sdp=Py_ssize_t, tag=bytes, party_sdp=PartySdp, text=bytes,
                   packed=bytes)
    cpdef bytes encode(self)
    @cython.locals(party_sdp=PartySdp)
    cpdef bytes sdp_from(self, bytes tag)
    cpdef bytes cached_sdp_offer(self, Message message, bytes sdp)
    cpdef str guess_callee_profile(self, int sip_transport, int rejected_offer_count)
    cpdef bytes tag_at_relay(self, bytes tag)
    @cython.locals(party_sdp=PartySdp)
    cpdef bint relay_knows(self, bytes tag) except -1
    cpdef bint may_name_receiver(self, bytes sender_tag, bytes receiver_tag) except -1
    cpdef bint select_link(self, object link) except -1
    cpdef add_branch(self, bytes branch)
    cpdef bint has_branch(self, bytes branch) except -1
    cpdef bint has_unused_legs(self) except -1
    cpdef bint has_sdp_of_both_parties(self, bytes tag, bytes other_tag) except -1
    cpdef str media_address_family(self, bytes party_tag, Address signalling_address)
    @cython.locals(sender_tag=bytes, receiver_tag=bytes)
    cpdef bint carries_sdp_answer(self, Message message) except -1
    @cython.locals(sender_tag=bytes, party_sdp=PartySdp)
    cpdef bytes cached_sdp_answer(self, Message message, bytes sdp)
    @cython.locals(sender_tag=bytes, receiver_tag=bytes, tag=bytes, is_glare=bint, party_sdp=PartySdp)
    cpdef update_offer_answer_state(self, Message message, bytes received_sdp, bytes rewritten_sdp)
    cdef _store_dtls_roles(self, PartySdp answerer, bytes answer, bytes offerer_tag, bytes rewritten_answer)

@cython.locals(session=MediaSession, party_sdp=PartySdp, p=Bytes, offset=Py_ssize_t, start=Py_ssize_t, end=Py_ssize_t,
               name=bytes, value=bytes)
cdef MediaSession _read_session(bytes text)
cpdef MediaSession decode_media_session(bytes data)
cdef _append_text_pair_if_set(BytesBuilder pairs, bytes name, str value)
cdef _append_bytes_pair_if_set(BytesBuilder pairs, bytes name, bytes value)
cpdef tuple sender_receiver_tags(Message message)
