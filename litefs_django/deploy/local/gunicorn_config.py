"""gunicorn's settings for a local node."""

control_socket_disable = True  # it would be in the home directory
forwarded_allow_ips = ""  # there is no proxy, so uvicorn must not take the address from X-Forwarded-For
loglevel = "warning"
