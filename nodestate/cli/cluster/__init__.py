"""Commands for the cluster itself: its servers, snapshots, certificates and history.

Two terms recur here. The *cluster's folder* is the directory that `cluster init` writes. It holds
the CA, and a subfolder with the settings and certificates of each server. A *rehearsal* is a local
cluster that `up -from` starts from a snapshot, with simulated agents in place of the real ones.
"""
