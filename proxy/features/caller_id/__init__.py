"""Caller ID screening: callees and carriers see only a number that the caller may use."""
