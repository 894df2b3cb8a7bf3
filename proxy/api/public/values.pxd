cimport cython
from proxy.core.header_changes cimport HeaderChanges
from proxy.core.user cimport User as InternalUser
from proxy.registrar.lookup cimport Target as InternalTarget, target_for
from proxy.sip.address cimport Address as InternalAddress
from proxy.sip.grammar cimport contains_text
from proxy.sip.uri cimport Uri as InternalUri, parse_uri, uri_with

cpdef str decode_text(bytes data)
cpdef bytes encode_text(object text)

@cython.final
cdef class Uri:
    cdef InternalUri _uri

@cython.final
cdef class Address:
    cdef InternalAddress _address

@cython.final
cdef class User:
    cdef InternalUser _user
    cdef object _account
    cdef object _require_account(self)

@cython.final
cdef class Gateway:
    cdef object _gateway, _routes_with_only_this_gateway

cdef class Target:
    cdef InternalTarget _target
    cdef InternalUri _parsed_uri

@cython.final
cdef class Branch(Target):
    cdef str _gateway

@cython.locals(view=Uri)
cpdef Uri to_public_uri(InternalUri uri)
@cython.locals(view=Address)
cpdef Address to_public_address(InternalAddress address)
@cython.locals(view=User)
cpdef User to_public_user(InternalUser user)
cpdef User with_account(User user, object account)
@cython.locals(view=Gateway)
cpdef Gateway to_public_gateway(object gateway)
@cython.locals(view=Gateway)
cpdef Gateway to_public_selected_gateway(object single_gateway_list)
cpdef object to_internal_gateway_list(Gateway gateway)
@cython.locals(view=Target)
cpdef Target to_public_target(InternalTarget target)
@cython.locals(view=Branch)
cpdef Branch create_public_branch(InternalTarget target, str gateway)
@cython.locals(view=Target)
cpdef InternalTarget to_internal_target(object target)
@cython.locals(view=Uri)
cpdef InternalUri parse_uri_from_policy(object uri)
@cython.locals(parsed=InternalUri)
cpdef InternalUri parse_and_validate_target_uri(object uri)
@cython.locals(parsed=InternalUri)
cpdef bytes validate_and_encode_next_hop(object uri)
@cython.locals(changes=HeaderChanges)
cpdef bytes header_line(object name, object value)
@cython.locals(copy=InternalTarget, flow=InternalTarget)
cpdef InternalTarget copy_target(InternalTarget target)
