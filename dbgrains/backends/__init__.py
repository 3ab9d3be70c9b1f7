"""One package per product that dbgrains can store data in, or discover members with."""
