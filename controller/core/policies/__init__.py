"""Decisions that the phases share: rank placement, stops, and the response to each kind of fault."""
