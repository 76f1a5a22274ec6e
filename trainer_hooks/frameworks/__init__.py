"""The adapters for slime and Miles. Each folder names the process that runs it, and several run the loose files."""
