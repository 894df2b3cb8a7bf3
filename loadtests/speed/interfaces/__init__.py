"""The benchmark of everything that users wait for outside the SIP path."""
