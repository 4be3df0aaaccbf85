"""The runtime inside a rank: the restart loop around the training function, and the connection to the agent."""
