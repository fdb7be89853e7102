"""nodestate keeps a live record of your machines, and serves it as Nomad's Nodes API."""

__version__ = "0.7.0"
