"""The named scenarios, one per file, and the `generator`, which draws others from seeds."""
