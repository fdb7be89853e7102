"""Rewrites a policy's rules for Nomad's agents, using only the words that Nomad 1.6 knows.

An agent with ACLs on parses the rules itself, and refuses a whole policy if it has one word of a
later version. The agent checks only namespace capabilities, `agent` and `node`, so nothing else is
sent.
"""

from nodestate.acl.policies import CAPABILITIES_OF_1_6, Policy


def rules_for_agent(policy: Policy) -> str:
    """Return rules in HCL that grant an agent's callers no more than the policy does."""
    lines = []
    for rule in policy.namespaces:
        known = sorted(CAPABILITIES_OF_1_6.intersection(rule.capabilities))
        listed = ", ".join(f'"{one}"' for one in known)
        # A block without capabilities stays: it keeps a wider glob from applying.
        lines.append(f'namespace "{rule.label}" {{ capabilities = [{listed}] }}\n')
    for block, level in (("agent", policy.agent), ("node", policy.node)):
        if level:
            lines.append(f'{block} {{ policy = "{level}" }}\n')
    return "".join(lines)
