"""Host-level test helpers: ports, processes, networks, disks and system call faults."""
