"""What a process needs of the operating system, and how it reports to its operator.

- `portable` hides the differences between Linux, macOS and Windows.
- `resolving` looks up host names.
- `transports` has the rules for a connection that may have ended.
- `systemd` tells the service manager how the process is.
- `logs`, `log_buffer` and `metrics` are the process's own logs and metrics.
- `tool_environment` sets the environment variables of a tool under test.

These modules import nothing else of nodestate.
"""
