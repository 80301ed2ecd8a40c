"""Measures how long writes stop when a node is killed, paused or isolated, and whether any are lost."""
