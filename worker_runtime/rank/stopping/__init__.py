"""A rank's part in an orderly stop, in which all ranks save the same step and exit."""
