"""Compares the Lua scripts of the Redis store with their rules and predecessors, for `scripts/test lua`."""
