"""Serves node rules, which tell the servers what to do about a node with an unhealthy condition.

`handlers` has the routes, `checks` validates a rule, and `trial` replays the history to show what a
rule would have done.

A rule *closes* a node by placing a hold on it, and *opens* the node by releasing that hold. A
*budget* limits how many nodes may be closed at once. A *case* records what one rule has done to one
node, and a *relapse* is another closing of the same node.
"""
