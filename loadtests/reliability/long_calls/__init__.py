"""Long calls over TLS between a PJSIP phone and a Kamailio trunk."""
