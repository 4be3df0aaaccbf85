"""`perdure rehearse`: runs a script with and without faults, and compares its state after each step."""
