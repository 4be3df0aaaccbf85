"""A job's history, reconstructed from its journal."""
