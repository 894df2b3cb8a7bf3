cimport cython

from proxy.core.context cimport WorkerContext
from proxy.core.forwarding cimport ForwardingState
from proxy.core.header_changes cimport HeaderChanges, contact_uri_set_by_policy
from proxy.core.loop_detection cimport original_via_branch_of_spiral
from proxy.core.privacy cimport is_anonymous_uri, asks_for_identity_privacy
from proxy.dialog.billing.account cimport extract_user_at_host
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.legs.nat cimport caller_nat_address
from proxy.dialog.rules cimport DialogTrackingSettings
from proxy.dialog.tracker cimport DialogTracker
from proxy.features.dialog_tracking.in_dialog.gateway_legs cimport store_caller_trunk
from proxy.features.toll_fraud.protected cimport GatewayAndTrustedAddresses
from proxy.shm.named_values cimport encode_pairs
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message
from proxy.sip.uri cimport parse_uri

cdef int FROM, TO, DIVERSION, HISTORY_INFO, P_ASSERTED_IDENTITY, REMOTE_PARTY_ID, REPLACES
cdef int FLAG_CALLER_AUTHENTICATED, FLAG_CALLER_ANONYMOUS, FLAG_CALLER_IS_GATEWAY, MAX_DIALOG_URI_BYTES
cdef unsigned int FLAG_STORE_CALLER_SDP, MAX_CSEQ_TO_GATEWAY
cdef bytes EMPTY_BYTES


@cython.final
cdef class DialogCreator:
    cdef readonly WorkerContext worker
    cdef readonly DialogTracker dialog_tracker
    cdef readonly GatewayAndTrustedAddresses trusted_addresses
    cdef object _table_reserve
    cdef dict _unstored_options
    cdef int _calls_before_reserve
    @cython.locals(rules=DialogTrackingSettings)
    cdef int track_invite(self, ForwardingState forwarding_state, list targets, bint stores_sdp) except -1
    @cython.locals(message=Message, outer_dialog=Dialog, first_branch=bytes)
    cdef bint create(
        self, ForwardingState forwarding_state, unsigned int flags, unsigned int lifetime_s, bytes sharing_tag,
        bint stores_sdp,
    ) except -1
    @cython.locals(dialog=Dialog)
    cdef bint _admit(
        self, ForwardingState forwarding_state, unsigned int flags, unsigned int lifetime_s, bytes sharing_tag
    ) except -1
    @cython.locals(message=Message, source=Address, nat_address=bytes, listener=Address, account=bytes)
    cdef Dialog _create_record(
        self, ForwardingState forwarding_state, unsigned int flags, unsigned int lifetime_s, bytes sharing_tag
    )
    @cython.locals(changes=HeaderChanges, dialog=Dialog, contact=bytes, uris=list)
    cdef _store_rewritten_headers(self, ForwardingState forwarding_state)

@cython.locals(longest_uri=int)
cdef bint _prevents_own_bye(Message invite) except -1

@cython.locals(uri=bytes)
cdef int _caller_identity_dialog_flags(ForwardingState forwarding_state) except -1

cdef bint _has_identity_headers(Message invite) except -1
