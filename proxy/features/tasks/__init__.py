"""Tasks: functions of a policy that run in other processes, where they may use any library."""
