"""The checkers, which decide whether a run has kept the product's promises.

`everything` checks a recorded history, of simulated or real servers, and returns `verdicts`. `raft`
checks simulated servers from inside. `hosts`, `instances` and `liveness` are the places to start
for the checks of nodestate's real agent on simulated machines. `clock_steps` checks deadlines.

A promise is a property that is checked; a string constant has its wording. A judge is a class that
follows a run and checks promises, and to blame is to record a violation. Many judges have the same
methods: `see` gets the servers' state after each log entry, `look` is called periodically, and
`unfinished` yields what is still wrong after the faults have ended.

Further words used in this package:

- Work is allocations and their tasks. A node is open if it is eligible for new work, and otherwise
  closed.
- An instance is a slot of a job, such as `web[0]`, which one allocation after another fills. In
  `names`, `registry` and `suspects` it is an entry of the service registry.
- A run (`SimulatedRun`) is one process of a task. An agent's record is the file in which the agent
  saves the state of one allocation.
- A node is suspected while the servers mark it as unreachable, and silent once it is down or
  disconnected. It is retired if it is closed and has no work.
- In a cut, most nodes fall silent together. The servers then have a doubt: they assume that the
  network has failed, and wait before they give up those nodes' work.
- In a take-back, a node that returns resumes its lost allocations.
"""
