"""Helps a lagging follower catch up: its leader retains the log that it needs, and throttles the writers."""
