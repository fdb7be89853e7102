"""Verdicts on a history (`everything`), and the rules of Raft seen from inside (`raft`)."""
