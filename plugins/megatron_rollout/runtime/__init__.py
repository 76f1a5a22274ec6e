"""What every process needs from its surroundings: the device, Ray, threads, directories and diagnostics."""
