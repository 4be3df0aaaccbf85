"""Linux utilities for files, processes, memory and signals. They do not depend on job state, torch or trio."""
