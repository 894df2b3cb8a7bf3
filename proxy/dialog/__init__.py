"""Tracking of proxied dialogs (RFC 3261 §12): state machine, record format and profiles."""
