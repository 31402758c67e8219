"""Compares the Lua scripts of the Redis store with their rules and with the last release, for `scripts/test lua`."""
