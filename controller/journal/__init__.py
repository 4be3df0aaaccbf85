"""State that outlives a controller: the journal (a write-ahead log), the single-writer lease, and the run directory."""
