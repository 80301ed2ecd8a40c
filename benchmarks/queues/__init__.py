"""The suite about queues: gimmal beside NATS JetStream, RabbitMQ and Redis Streams."""
