"""The integration with slime and Miles.

Each has a folder here. The other folders are shared, and reach the framework through `seam/`.
"""
