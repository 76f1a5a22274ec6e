"""What both frameworks need to run our servers: the command, its checks and ports, and the detection of a silent server."""
