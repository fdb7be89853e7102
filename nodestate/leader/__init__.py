"""The loops that run on the leader only; what they decide is in `planning`.

`services` starts the rest when this server is ready to lead, each with the term that it
leads in, and cancels them when that ends. `heartbeats` marks nodes down that are not heard
of, `drainer` moves work off nodes that drain, and ends their drains. `deployments` moves
rollouts on as health is reported, and fails those that miss their deadline. `scheduler` has
evaluations looked at, the most important first. `housekeeping` removes what is over and old
enough, tokens whose time is over, and restores that nobody goes on with; it raises the
state's version, and reads the file that lets ACLs be bootstrapped again.

A service keeps nothing that it could not rebuild from the state. It may be cancelled in
the middle of anything: what it proposes is safe to propose twice, and is proposed for one
term, so that a deposed leader's last words never reach its successor.

The tasks: one that waits for leadership, and under it, during a term, one that watches
the timers of nodes, one that proposes what they found, one for drains, one for deployments,
one for garbage, one for tokens, one for restores, one that follows evaluations,
and a few that look at them.
"""
