"""A module of the project, which the job keeps together with its script."""

SCALE = 2
