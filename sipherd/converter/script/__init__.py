"""Reads, preprocesses and parses an OpenSIPS or Kamailio script."""
