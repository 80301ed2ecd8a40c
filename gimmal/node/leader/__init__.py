"""What the components of a leader have in common: their interface, their shared state, and ways to wait."""
