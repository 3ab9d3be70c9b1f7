"""Export and import of stored grains."""
