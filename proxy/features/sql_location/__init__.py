"""Answers that wait for a database."""
