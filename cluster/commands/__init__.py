"""The commands of `scripts/lab`, their `arguments`, and the `report` of a run."""
