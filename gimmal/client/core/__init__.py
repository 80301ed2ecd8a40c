"""The client's protocol logic, as a state machine without I/O: routing, batching, retries and write sessions."""
