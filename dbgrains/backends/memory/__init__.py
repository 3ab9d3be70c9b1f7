"""In-memory identity storage, membership and transport, for tests and for several members in one process."""
