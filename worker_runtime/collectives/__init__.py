"""Code that depends on torch.distributed internals: aborting collectives, and cleaning up between rounds."""
