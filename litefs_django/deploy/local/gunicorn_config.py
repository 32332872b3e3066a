"""gunicorn's settings for a local node."""

control_socket_disable = True  # it would be in the home directory
loglevel = "warning"
