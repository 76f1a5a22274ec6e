"""What the tests, the benchmark and the screenshots of the dashboard share: a browser, and written runs."""
