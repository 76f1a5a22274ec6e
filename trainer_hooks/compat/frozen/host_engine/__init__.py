"""The engine actors of b584427, for programs that use or subclass them. The launchers no longer do."""
