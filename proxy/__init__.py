"""The SIP server's decision logic, without I/O or other operating system calls."""
