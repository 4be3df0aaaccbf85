"""The job's history: a record of what the controller decided and saw, which is read and never re-executed."""
