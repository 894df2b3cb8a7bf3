"""The HTTP servers of the control process: connections, authentication, and the hand-over to forks."""
