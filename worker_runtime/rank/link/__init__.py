"""A rank's connection to its agent, inside and outside a resilient function."""
