"""The mark of a WebSocket connection that has an Origin header, and so comes from a web page (RFC 6455 §10.2).

Any page that is open in an office can connect from the office's address, so that address identifies no such sender.
The mark is the first of the certificate names in the source address, which travel with each message.
"""

from __future__ import annotations

from proxy.sip.address import Address, address_with_transport

_BROWSER_MARK = b"@browser,"  # no host name has an @


def mark_as_browser(source: Address) -> Address:
    """Return the source address of a connection with the mark."""
    return address_with_transport(source, source.transport, source.flow, _BROWSER_MARK + source.tls_server_name)


def is_browser(source: Address) -> bool:
    """Return True if a message has come from a web page."""
    return len(source.tls_server_name) > 0 and source.tls_server_name.startswith(_BROWSER_MARK)


def list_certificate_names(source: Address) -> list[bytes]:
    """Return the names in the verified TLS certificate of a sender."""
    names = source.tls_server_name.removeprefix(_BROWSER_MARK)
    return names.split(b",") if names else []
