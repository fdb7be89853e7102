"""Commands that make a server or a node a service of systemd."""
