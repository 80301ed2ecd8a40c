"""The suite about channels: gimmal beside the publish/subscribe of one Redis server."""
