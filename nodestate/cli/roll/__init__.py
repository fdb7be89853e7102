"""`node roll`, which drains nodes in turn and runs a maintenance program for each.

`roll` has the command and its checks, and `rolling` carries the roll out. Terms:

- A *roll* is one such pass over a set of nodes. A *run* is one process that works on it; a later
  run resumes a roll that has stopped.
- A *hold* keeps a node ineligible, and may drain it, in the name of an *owner*. Each roll has its
  own owner, and stores its progress in its holds.
- A node is *open* if it is eligible for work, and *closed* if it is not. Its *work* is its
  allocations.
- A node's *place* is the key that sorts it within the roll.
- A *process mark* is `pid@start time`, which identifies a process even if its pid is reused.
"""
