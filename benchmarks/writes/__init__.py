"""Single writes to three replicas on disk, beside the systems that promise about as much as gimmal."""
