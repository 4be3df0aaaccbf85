"""A rank's part in the commands of an operator, such as `perdure rollback` and `perdure stacks`."""
