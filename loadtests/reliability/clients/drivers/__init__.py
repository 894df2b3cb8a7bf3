"""Programs that operate one client each. They run with the Python in build/clients, and import nothing of sipherd."""
