"""Stores requests that have no final response yet in shared memory, so that another worker can
resume them.
"""
