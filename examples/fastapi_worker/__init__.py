"""A FastAPI service with a long export, a progress bar, and a button that cancels it."""
