"""Tests of toll-fraud protection."""
