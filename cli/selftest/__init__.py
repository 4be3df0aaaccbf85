"""`perdure selftest` outside of the ranks: starts real jobs on every node, judges their cases, and reports."""
