"""The data plane: executes the operations of clients on the replicas of a node. No I/O."""
