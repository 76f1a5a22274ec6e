"""Process groups within and across cells, and the ports that they listen on."""
