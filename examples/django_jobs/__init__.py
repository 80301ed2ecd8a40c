"""A Django project whose jobs and tasks complete although the database closes their connections."""
