"""Measures rows in alternating rounds, and reports them. The suites define what a row does."""
