"""States how much work a fault would lose, and compares that with what faults have lost."""
