"""Where a request goes next: RFC 3263, open connections, and the nodes that have them."""
