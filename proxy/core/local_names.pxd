cimport cython
from proxy.registrar.domains cimport Domains
from proxy.sip.address cimport Address
from proxy.sip.uri cimport Uri, parse_uri

cdef int KNOWN, KNOWN_BYTES, SIP_PORT, STREAM_LISTENERS, UDP

@cython.final
cdef class Identity:
    cdef readonly tuple listeners
    cdef readonly tuple shown
    cdef readonly Domains domains
    cdef readonly object ways
    cdef readonly set hosts
    cdef readonly dict sides
    cdef readonly set ports
    cdef readonly dict names
    cdef readonly bytes host
    cdef readonly dict sockets
    cdef readonly tuple vias
    cdef readonly tuple routes
    cdef readonly tuple streams
    cdef readonly tuple transports
    cdef dict _known
    cdef frozenset _known_by
    cdef readonly int v4
    cdef readonly int v6
    cpdef bint is_listener(self, bytes host, int port) except *
    cpdef bint serves(self, bytes host) except *
    cpdef bint is_ours(self, Uri uri) except *
    cpdef Uri known(self, bytes text)
    cpdef remember(self, Uri uri)
    cpdef bint names_us(self, Uri uri) except *
    cpdef int side_of(self, Uri uri, int other) except -2
    cpdef add_names(self, names)
    cdef add_name(self, bytes name, Uri uri)
    @cython.locals(shown=Address)
    cpdef bytes named(self, int listener, bytes name)
    @cython.locals(route=bytes)
    cpdef bytes route_by(self, int listener, bytes name)
    @cython.locals(via=bytes)
    cpdef bytes via_by(self, int listener, bytes name)
    @cython.locals(one=Address)
    cpdef bytes way_of(self, int listener)
    cpdef int listener_by(self, Address address, int chosen, int came_by) except -2
    @cython.locals(found=int, able=int, number=int, wanted=Address, listener=Address)
    cpdef int listener_for(self, Address address, int preferred) except -2
    @cython.locals(listener=Address, other=Address, index=int)
    cpdef int listener_towards(self, Address address, int preferred) except -2
