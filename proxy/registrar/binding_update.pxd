cimport cython

from proxy.registrar.binding cimport Binding
from proxy.registrar.registration cimport ParsedRegister, validate_contact, contact_reg_id
from proxy.registrar.rules cimport RegistrarRules
from proxy.registrar.tombstones cimport make_bindings_for_wildcard_contact
from proxy.sip.headers cimport ContactValue
from proxy.sip.uri cimport Uri, parse_uri, uri_equal

cdef int FLAG_BEHIND_NAT
cdef bytes PUSH_TOKEN_FIELD, REGISTERED_SINCE_FIELD


@cython.final
cdef class BindingUpdate:
    cdef readonly list bindings, changed_bindings, removals_of_unknown_contacts
    cdef readonly int retransmitted_contact_count, removed_count, added_count, address_changed_count

    cpdef bint is_binding_updated(self, Binding binding)


@cython.locals(update=BindingUpdate, binding=Binding, contact=ContactValue)
cpdef BindingUpdate compute_binding_update(list live_bindings, ParsedRegister registration)
@cython.locals(uri=Uri, seconds="long long", binding=Binding)
cdef _apply_register_contact(
    BindingUpdate update, ContactValue contact, ParsedRegister registration
)
@cython.locals(binding=Binding)
cdef Binding _binding_from_contact_to_remove(ContactValue contact)
cdef int _remove_binding(BindingUpdate update, Binding binding) except -1
cdef bint _is_removal_of_former_flow_contact(
    Binding binding, Uri uri, ParsedRegister registration
) except *
@cython.locals(new=Binding, old=Binding)
cdef int _remove_moved_instance_bindings(
    BindingUpdate update, ParsedRegister registration
) except -1
cdef bint _is_retransmission(Binding binding, ContactValue contact, long long requested_expires,
                     ParsedRegister registration) except -1
@cython.locals(reg_id="long long", instance=bytes, binding=Binding, push_binding=Binding)
cdef Binding _find_binding(
    list bindings, ContactValue contact, Uri uri, ParsedRegister registration
)
cdef bint _is_same_contact_uri(bytes stored_uri, Uri uri) except -1
@cython.locals(rules=RegistrarRules)
cdef int _update_binding(
    Binding binding, ContactValue contact, ParsedRegister registration
) except -1
@cython.locals(
    rules=RegistrarRules, excess=Py_ssize_t, bindings=list, other_bindings=list, evictable=list,
    binding=Binding,
)
cdef int _evict_bindings(BindingUpdate update, ParsedRegister registration) except -1
