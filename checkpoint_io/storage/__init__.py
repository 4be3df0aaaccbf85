"""The storage under the durable tier: one interface, implemented for directories and for object stores."""
