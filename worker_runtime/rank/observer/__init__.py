"""Observes an unmodified script from inside its process: steps, waits, exceptions and the use of checkpoints."""
