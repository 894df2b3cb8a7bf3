cimport cython

from proxy.sip.address cimport Address, address_with_transport
from workers.streams.connection cimport StreamConnection
from workers.streams.tls cimport TlsLayer

cdef int STATE_TLS_HANDSHAKE, STATE_AWAITING_PROXY_PROTOCOL_HEADER, STATE_OPEN
cdef int STATE_WEBSOCKET_UPGRADE


@cython.final
cdef class ConnectionHandshaker:
    cdef readonly object trusted_proxies
    cdef readonly object allowed_websocket_origins
    cdef readonly object certificates
    cpdef int start_inbound_handshake(self, StreamConnection connection, object listener) except -1
    cpdef int start_outbound_handshake(self, StreamConnection connection) except -1
    cdef int _start_tls_if_required(self, StreamConnection connection) except -1
    cdef int _start_websocket_if_required(self, StreamConnection connection) except -1
    @cython.locals(tls=TlsLayer)
    cpdef bytes continue_handshake(self, StreamConnection connection, bytes data)
    cdef bytes _read_proxy_header(self, StreamConnection connection, bytes data)
    @cython.locals(source=Address, names=tuple, name=bytes)
    cdef _store_peer_certificate_names(self, StreamConnection connection, TlsLayer tls)
    cdef bytes _continue_websocket_upgrade(self, StreamConnection connection, bytes data)
