"""The control plane: membership, registration, the meta group and the cluster table. No I/O."""
