"""Translates the script language: statements, expressions, variables and routes."""
