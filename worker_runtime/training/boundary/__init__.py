"""Step boundaries, timeouts and checkpoint backends, which perdure's loop and the adapters share."""
