"""The shared console: a front for all browsers, and a worker for each sign-in."""
