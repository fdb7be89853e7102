"""Commands that keep an inventory: `node register`, `heartbeat`, `probe`, `watch` and `outages`."""
