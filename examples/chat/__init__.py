"""A chat with streams that resume, presence, an elected janitor and fair jobs."""
