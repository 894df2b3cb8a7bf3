"""Responses and requests that have to wait for the location database."""
