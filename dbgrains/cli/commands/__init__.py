"""One module for each command, or for a few related ones. `cli/catalog` lists them."""
