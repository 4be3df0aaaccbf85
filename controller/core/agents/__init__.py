"""The core's interface to the agents: records their reports, and derives their desired state."""
