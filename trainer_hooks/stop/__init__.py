"""Stop a run without losing what it has trained: `cli.py` requests that, and `listener.py` obeys in the run's driver."""

#: The files in a run's directory. Each `stop` creates its own file, whose name begins with the first. The launch renames
#: that to the second, which it deletes when it ends. Each side keeps touching its file. So a request works across nodes,
#: and reaches only one launch, and neither side waits for a dead one.
REQUEST = "stop-requested"
ACCEPTED = "stopping"
#: The exit status of a launch that was stopped.
STOPPED = 130
#: The option that sets a deadline, and the `cause` in `launch_ended` of a launch that it has stopped.
DEADLINE = "--stop-by"
