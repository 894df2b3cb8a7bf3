"""Measures for how long anchored calls are silent after a failure, in the provider tutorial under keepalived."""
