"""Reads telephone numbers with the data of `phonenumbers`. The entry point is `parse_number` in `parsing.py`.

The library is imported, and a country's patterns are compiled, when they are first needed.
"""
