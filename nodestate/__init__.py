"""nodestate runs jobs on a fleet of machines, in place of Nomad's servers."""

__version__ = "0.6.0"
