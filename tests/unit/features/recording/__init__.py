"""Tests of SIPREC recording."""
