cimport cython
from proxy.registrar.domains cimport Domains
from proxy.sip.address cimport Address
from proxy.sip.uri cimport Uri, parse_uri

cdef int _MAX_TRANSPORTS, _URI_CACHE_SIZE, _MAX_CACHED_URI_BYTES, SIP_PORT, FIRST_STREAM_LISTENER_ID, UDP

@cython.final
cdef class ServerIdentity:
    cdef readonly tuple listeners
    cdef readonly tuple advertised_addresses
    cdef readonly Domains domains
    cdef readonly object routable_listener_mask_getter
    cdef readonly set local_host_ports
    cdef readonly dict listener_by_endpoint
    cdef readonly set listening_ports
    cdef readonly dict advertised_name_by_hostport
    cdef readonly bytes default_host
    cdef readonly dict listener_by_socket
    cdef readonly tuple via_prefixes
    cdef readonly tuple record_route_prefixes
    cdef readonly tuple stream_listeners
    cdef readonly tuple transports
    cdef dict _uri_cache
    cdef frozenset _domains_of_uri_cache
    cdef dict _similar_listeners
    cpdef bint is_listening_address(self, bytes host, int port) except *
    cpdef bint serves_domain(self, bytes host) except *
    cpdef bint is_ours(self, Uri uri) except *
    cpdef Uri get_cached_local_uri(self, bytes text)
    cpdef cache_local_uri(self, Uri uri)
    cpdef bint is_local_user_uri(self, Uri uri) except *
    cpdef int listener_for_route_uri(self, Uri uri, int fallback_listener) except -2
    cpdef add_host_names(self, names)
    cdef _add_host_name(self, bytes name, Uri uri)
    @cython.locals(address=Address)
    cpdef bytes contact_address(self, int listener, bytes advertised_name)
    @cython.locals(route=bytes)
    cpdef bytes record_route_prefix(self, int listener, bytes advertised_name)
    @cython.locals(via=bytes)
    cpdef bytes via_prefix(self, int listener, bytes advertised_name)
    @cython.locals(address=Address)
    cpdef bytes outbound_transport(self, int listener)
    cpdef int select_listener(
        self, Address address, int preferred_listener, int inbound_listener
    ) except -2
    @cython.locals(
        compatible=int, first_routable=int, listener_id=int, listener_address=Address,
        listener=Address,
    )
    cpdef int find_listener_with_ip_route(self, Address address, int preferred_listener) except -2
    @cython.locals(listener=Address, key=int)
    cpdef int find_compatible_listener(self, Address address, int preferred_listener) except -2
