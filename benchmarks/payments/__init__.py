"""The suite about exactly-once jobs: `gimmal worker` beside workers on PostgreSQL and Redis."""
