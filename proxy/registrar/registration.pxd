cimport cython

from proxy.registrar.domains cimport Domains, is_ip_address
from proxy.registrar.source_hosts cimport source_and_via_hosts, is_next_hop_the_register_sender
from proxy.registrar.rules cimport RegistrarRules
from proxy.sip.address cimport Address
from proxy.sip.grammar cimport slice_bytes, contains_text
from proxy.sip.headers cimport (
    ContactValue, NameAddr, parse_contacts, parse_expires, parse_routes,
)
from proxy.sip.message cimport Message
from proxy.sip.patching cimport via_matches_source
from proxy.sip.uri cimport Uri, aor_key, uri_has_host, parse_uri

cdef int ALLOW, CONTACT, EXPIRES, PATH, REQUIRE, SUPPORTED, USER_AGENT, VIA, SIP_PORT
cdef dict _EMPTY_PUSH_TOKEN_DICT
cdef int MAX_CONTACT_BYTES, MAX_SIP_INSTANCE_BYTES, MAX_PATH_HEADER_BYTES
cdef int MAX_USER_AGENT_BYTES
cdef int _URI_START_INDEX_IN_TO_OFFSETS
cdef long long MAX_CSEQ, _MAX_EXPIRY_TIME
cdef unsigned int ALL_METHODS_MASK


@cython.final
cdef class ParsedRegister:
    cdef readonly bytes call_id, received_address, socket, aor, aor_at_alias, path
    cdef readonly bytes user_agent
    cdef readonly Address source
    cdef readonly RegistrarRules registrar_rules
    cdef readonly list contacts
    cdef readonly long long now_s, now_ms, default_expires, cseq
    cdef readonly unsigned int allowed_methods_mask
    cdef readonly bint has_wildcard_contact, supports_path
    cdef readonly dict push_tokens
    cdef readonly bytes feature_caps
    cdef readonly Message request

    cpdef bytes source_hosts_for_fraud_check(self, ContactValue contact)
    cpdef long long requested_expires(self, ContactValue contact)
    @cython.locals(expires="long long", seconds="long long")
    cpdef long long expiry_time(self, ContactValue contact) except? 0


@cython.locals(registration=ParsedRegister, parsed_to_uri=Uri, to_uri=bytes)
cpdef ParsedRegister parse_register_request(Message request, Address source, bytes listener,
                                     long long now, long long now_ms, RegistrarRules rules)
@cython.locals(domains=Domains, domain=bytes, key=bytes)
cdef int _read_aor(ParsedRegister registration, Uri to_uri) except -1
cdef int _check_request_uri_domain(Uri request_uri, bytes domain, RegistrarRules rules) except -1
@cython.locals(contact=ContactValue, uri=Uri)
cpdef bint is_behind_nat(Message request, Address source, list contacts) except *
cdef int _read_path(ParsedRegister registration, Message request) except -1
@cython.locals(rules=RegistrarRules, contacts=list, contact=ContactValue, expires=bytes,
               allow=bytes, user_agent=bytes)
cdef int _read_contacts(ParsedRegister registration, Message request) except -1
@cython.locals(rules=RegistrarRules)
cdef _read_push_parameters(ParsedRegister registration, ContactValue contact)
@cython.locals(instance=bytes, uri=Uri)
cpdef Uri validate_contact(ContactValue contact)
cpdef long long contact_reg_id(ContactValue contact)
