"""Routing policies that model typical provider deployments. The load tests use them to compare
speed and to count CPU instructions.
"""
