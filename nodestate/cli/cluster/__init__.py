"""Commands for the cluster itself: its servers, snapshots, certificates and history."""
