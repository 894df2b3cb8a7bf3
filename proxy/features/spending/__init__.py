"""Spending caps: money is reserved before a carrier can charge it (rule R42 in ARCHITECTURE.md)."""
