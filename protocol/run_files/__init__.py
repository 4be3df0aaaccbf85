"""The files in the run directory that more than one process reads."""
