"""Values that all packages share: identities, topology, placement and contracts. Nothing here does I/O."""
