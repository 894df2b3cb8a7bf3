"""Dialog tracking: creates and updates dialog records from the SIP messages that the proxy forwards."""
