"""Runs small scripts through Kamailio and through their conversion, and compares the results."""
