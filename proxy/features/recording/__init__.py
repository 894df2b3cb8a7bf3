"""Call recording with SIPREC (RFC 7865 and RFC 7866)."""
