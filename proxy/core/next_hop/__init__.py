"""Next-hop selection: DNS (RFC 3263), open connections, and the nodes that own them."""
