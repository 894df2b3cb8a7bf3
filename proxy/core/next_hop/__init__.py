"""Next-hop selection: DNS lookups (RFC 3263) and routing over open connections (flows)."""
