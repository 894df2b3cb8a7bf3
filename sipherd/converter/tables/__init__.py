"""Conversion tables for the functions and settings of Kamailio and OpenSIPS."""
