"""The suite about workers: `start_consumer` beside JetStream, and `gimmal worker` and Celery beside Redis."""
