"""SIP message parsing and serialization, based on offsets into the received bytes."""
