"""A small web application with a job, its status, and a periodic job, in one file."""
