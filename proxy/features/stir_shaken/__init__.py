"""STIR/SHAKEN: signs outgoing calls and verifies the caller ID of incoming calls."""
