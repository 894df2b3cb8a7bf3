"""The control process, which serves management commands and monitoring requests."""
