"""The two fields by which each in-dialog request finds a phone's binding (rule R34).

Compiled code reads them here, because an attribute of `Party` costs it a Python lookup.
"""

from __future__ import annotations

from proxy.dialog.encoding.layout import CALLER_NAT_ADDRESS_INDEX, FROM_URI_INDEX, LEG_NAT_ADDRESS_INDEX, TO_URI_INDEX
from proxy.dialog.encoding.optional_fields import ANSWERED_BY_FIELD, CALLER_ACCOUNT_FIELD
from proxy.dialog.encoding.record import read_dialog_string, read_leg_field
from proxy.dialog.view import Party


def read_user_uri(party: Party) -> bytes:
    """Return the URI of the user who authenticated or answered, or else the party's From or To URI."""
    account = party.dialog.get_optional_field(CALLER_ACCOUNT_FIELD if party.is_caller else ANSWERED_BY_FIELD)
    if account:
        return b"sip:" + account
    return read_dialog_string(party.dialog.encoded_record, FROM_URI_INDEX if party.is_caller else TO_URI_INDEX)


def read_nat_address(party: Party) -> bytes:
    """Return `party.nat_address`."""
    if party.is_caller:
        return read_dialog_string(party.dialog.encoded_record, CALLER_NAT_ADDRESS_INDEX)
    leg = party.leg_offset()
    return b"" if leg < 0 else read_leg_field(party.dialog.encoded_record, leg, LEG_NAT_ADDRESS_INDEX)
