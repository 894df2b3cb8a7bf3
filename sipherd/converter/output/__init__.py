"""Builds the generated files: the policy, its tests and the report."""
