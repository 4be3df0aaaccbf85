"""Code that depends on torch.distributed internals: watching and aborting collectives, and destroying groups."""
