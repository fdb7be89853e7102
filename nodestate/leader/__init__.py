"""The services that run only on the leader; their decisions are made in `planning`.

`services` starts them as tasks when this server is ready to lead, and cancels them when the
term ends. `suspicion` marks silent nodes unreachable, and `heartbeats` marks them down, unless
`doubts` finds that most are silent. `drainer` migrates allocations and
completes drains. `deployments` advances or fails deployments. `launcher` makes the children
of periodic jobs. `scheduler` processes evaluations, with several workers: they wait for one in
`broker`, and for capacity in `blocked`. `housekeeping` collects garbage, expires tokens,
idempotency keys and stalled restores, raises the state's version, and reads the ACL bootstrap
reset file. `rekeying` encrypts variables again after a full rotation of the root key.
`node_rules` takes the steps of node rules, and `rule_drains` finds room for their drains.
`symptoms` writes the conditions of nodes that the servers find. `locks` frees the locks that
were not renewed.

One record never stops a service. Each service has a `guard`, which sets aside the job or node
that raises, in planning or in the check of a proposal, and has it tried again. `statuses`
writes the reasons on the records, and `suspects` finds the nodes that make a search raise.

A service keeps nothing that the next leader needs, and may be cancelled at any point. Its
commands are safe to propose twice, and are proposed for one term only, so a deposed leader
never forwards them to its successor.
"""
