"""Binary layout of a location record, format 1.

All integers are little-endian.

    0   u8  format (1)     1   u8  bindings     2   u16 zero     4   u32 total length
    8   one header of 56 bytes per binding:
        0   u64 version (HLC)   8   u32 expires (Unix time, 0 = permanent)
        12  u32 CSeq            16  u32 methods     20  u32 modified (Unix time)
        24  u32 reg-id          28  u32 offset of its strings in the record
        32  u16 q (thousandths, 0xFFFF = none)      34  u16 flags    36  u16 origin node
        38  u16 lengths of: contact, received, path, socket, Call-ID, instance,
            user agent, sharing tag
        54  u16 1 while the contact does not respond to NAT pings
    …   each binding's strings in that order, followed by its optional fields
        (proxy/shm/named_values.py), which version 0.1.0 ignores
"""

from typing import Final

FORMAT_VERSION: Final = 1
# format of a delta record between nodes, without strings (replica_merge.py)
FORMAT_VERSION_WITHOUT_STRINGS: Final = 2
HEADER_BYTES: Final = 8
BINDING_HEADER_BYTES: Final = 56

BINDING_VERSION_OFFSET: Final = 0
EXPIRES_OFFSET: Final = 8
CSEQ_OFFSET: Final = 12
ALLOWED_METHODS_OFFSET: Final = 16
MODIFIED_TIME_OFFSET: Final = 20
REG_ID_OFFSET: Final = 24
STRINGS_START_OFFSET: Final = 28
Q_VALUE_OFFSET: Final = 32
FLAGS_OFFSET: Final = 34
ORIGIN_NODE_OFFSET: Final = 36
STRING_LENGTHS_OFFSET: Final = 38
IS_UNRESPONSIVE_OFFSET: Final = 54

CONTACT_STRING_INDEX: Final = 0
RECEIVED_ADDRESS_STRING_INDEX: Final = 1
PATH_STRING_INDEX: Final = 2
SOCKET_STRING_INDEX: Final = 3
CALL_ID_STRING_INDEX: Final = 4
SIP_INSTANCE_STRING_INDEX: Final = 5
USER_AGENT_STRING_INDEX: Final = 6
SHARING_TAG_STRING_INDEX: Final = 7
BINDING_STRING_COUNT: Final = 8

NO_Q_VALUE: Final = 0xFFFF
NEVER_EXPIRES: Final = 0xFFFF_FFFF  # due time of a record that never expires
MAX_BINDING_VERSION: Final = 0xFFFF_FFFF_FFFF_FFFF

FLAG_BEHIND_NAT = 1  # flag: send requests to the source address of the REGISTER
# the bits from here up to `TOMBSTONE_FLAG` are for the operator's flags
FIRST_USER_DEFINED_FLAG_BIT: Final = 1
TOMBSTONE_FLAG: Final = 0x8000  # flag: the binding is a tombstone (replica_merge.py)
WILDCARD_CONTACT: Final = b"*"  # contact of a tombstone for all older bindings (`Contact: *`)
EXPIRY_TIME_OF_TOMBSTONES: Final = 1  # expiry time of a tombstone, so that it never looks live
MIN_TOMBSTONE_AGE_S: Final = 600  # minimum age of a tombstone before it is considered for removal

# Optional fields. A new one needs only a name here and code that sets it.
# Unix time since which the contact has been registered without interruption
REGISTERED_SINCE_FIELD: Final = b"since"
PUSH_TOKEN_FIELD: Final = b"push"  # push token: provider, param and prid (push.py)
# hosts that the REGISTER passed (source_hosts.py)
REGISTERED_FROM_HOSTS_FIELD: Final = b"registered_from"
OTHER_PORT_FIELD: Final = b"other_port"  # set if it leads to its sender's host, but to another UDP port
UPSTREAM_REGISTRAR_FIELD: Final = b"registrar"  # at an edge proxy, the gateway that accepted it (registrars.py)
UPSTREAM_GRANT_FIELD: Final = b"grant"  # at an edge proxy, what that gateway has granted (grants.py)
SHARED_CONTACT_FIELD: Final = b"shared"  # at an edge proxy, the upstream Contact that it shares with other devices
DIGEST_USERNAME_FIELD: Final = b"digest_user"  # at an edge proxy, the accepted name if it is not that of the AoR
# when the device last changed its address, in Unix ms, and checksums of its former addresses (devices.py)
MOVES_FIELD: Final = b"moves"

# Values of `Target.uri_source_flags`, which says who supplied a target's URI. It is 0 if the policy
# or
# the operator did, or if the URI leads to where the user agent was seen. proxy/features/toll_fraud
# checks all other targets.
TARGET_FROM_REGISTRATION_FLAG: Final = 1  # the Contact or Path of a REGISTER
# a 3xx Contact, a Refer-To, or the Contact of a call pickup
TARGET_FROM_3XX_OR_REFER_FLAG: Final = 2
# Request-URI and Route of an in-dialog request with our signed Route
TARGET_FROM_SIGNED_ROUTE_FLAG: Final = 4
# Request-URI and Route of a request that has a To tag but not our signed Route
TARGET_FROM_UNSIGNED_ROUTE_FLAG: Final = 8
TARGET_DENIED_AS_TOLL_FRAUD_FLAG: Final = 16  # added when the check has failed
TARGET_FROM_REQUEST_URI_FLAG: Final = 32  # the Request-URI of an untrusted sender's MESSAGE or INVITE
