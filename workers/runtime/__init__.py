"""Code that several server processes share, such as logging, message queues between processes,
configuration reloads and gateway state.
"""
