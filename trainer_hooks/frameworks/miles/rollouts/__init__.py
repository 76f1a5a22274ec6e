"""What runs beside the servers in Miles: its data source, its router, its session server, and their token."""
