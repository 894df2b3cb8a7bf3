cimport cython
from proxy.api.public.headers cimport create_headers_view
from proxy.api.public.message_snapshot cimport snapshot_from_message
from proxy.api.public.server cimport Server
from proxy.api.public.values cimport (
    Target,
    parse_and_validate_target_uri,
    decode_text,
    encode_text,
    to_public_address,
    to_public_gateway,
    to_public_uri,
)
from proxy.core.forwarding cimport ForwardingState
from proxy.core.targets cimport target_for_request_uri
from proxy.core.withheld cimport is_withheld
from proxy.features.access.actor cimport is_in_called_tenant
from proxy.features.auth.sender cimport needs_authentication
from proxy.features.gateways.gateway_sets cimport find_source_gateway
from proxy.sip.grammar cimport as_bytes
from proxy.sip.headers cimport NameAddr, parse_name_addr
from proxy.sip.message cimport Message
from proxy.sip.uri cimport parse_uri

cdef int FROM, P_ASSERTED_IDENTITY, P_PREFERRED_IDENTITY, REMOTE_PARTY_ID, TO

cdef class RequestFields(Server):
    @cython.locals(forwarding=ForwardingState, new_value=bytes)
    cdef NameAddr _name_addr(self, int header)
