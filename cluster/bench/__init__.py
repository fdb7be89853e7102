"""Figures: what `scripts/bench` measures, one part to a module. Nothing is broken here."""
