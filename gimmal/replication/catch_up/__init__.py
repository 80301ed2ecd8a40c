"""What a leader does so that a follower that is behind catches up: it keeps its log, and slows its writers."""
