"""The load on a cluster: what clients, operators and agents do while faults are injected.

Clients read, write and watch nodes and variables, and record the answers in the run's history.
Operators register jobs, drain nodes and send other administrative requests. Agents run the jobs.
`operations` defines the actions that a scenario can list; the code also calls them steps.

Words used in this package:

- An order is an operator's request.
- To open or close a node is to make it eligible or ineligible for new work.
- A follower, in `followers`, is a client that updates its copy of a list with `since`. It has
  nothing to do with a Raft follower.
- A cluster is at rest when no scheduling work is pending, and no agent has anything to report.
"""
