"""The target refresh by the 2xx to a request of this server."""

from __future__ import annotations

from proxy.dialog.legs.nat import is_private_address, nat_address_for_contact
from proxy.dialog.view import Party
from proxy.errors import BadMessage
from proxy.features.media.bridged_media import parse_stored_address
from proxy.sip.uri import parse_uri


def update_remote_target(party: Party, contact: bytes) -> bool:
    """Store a party's new Contact from a 2xx in the dialog record (RFC 3261 §12.2.1.2).

    Return True if the stored Contact changed, and False if the old one is kept.
    """
    if contact in (b"", party.contact):
        return False
    try:
        is_behind_nat = is_private_address(parse_uri(contact).host)
        is_behind_nat &= not is_private_address(parse_uri(party.contact).host)
    except BadMessage:
        return False
    nat_address = parse_stored_address(party.nat_address)
    if nat_address is not None:
        party.nat_address = nat_address_for_contact(contact, party.contact, nat_address)
    elif is_behind_nat and not party.route_set:  # a policy may have stored the real address
        return False
    party.contact = contact
    return True
