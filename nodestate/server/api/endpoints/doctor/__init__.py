"""Serves the diagnosis that `nodestate doctor` prints: what is wrong, and what to do about it.

`handlers` gathers facts from all servers. `findings` judges the servers by those facts, and
`rule_findings` judges nodes, node rules and jobs. A *finding* is one problem, with its severity and
advice; a *note* is a finding of the lowest severity. The *asked server* is the server that handles
the request.
"""
