"""Open what earlier releases have stored. A migration converts data as it is read, and never rewrites a file."""
