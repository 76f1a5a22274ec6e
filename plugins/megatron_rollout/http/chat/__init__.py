"""The text of chats: templates, the history that they are given, and the formats of tool calls."""
