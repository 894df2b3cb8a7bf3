"""The server's processes and all other code that calls the operating system."""
