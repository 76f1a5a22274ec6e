"""Chat text handling: rendering templates, adapting earlier messages to them, and parsing and forcing tool calls."""
