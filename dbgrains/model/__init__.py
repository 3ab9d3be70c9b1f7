"""Value types shared by all packages: identities, topology, placement, contracts and token floors. No I/O."""
