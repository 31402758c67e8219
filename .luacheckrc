std = 'lua51'
-- The files in variant/ declare the last four.
read_globals = {'redis', 'cjson', 'KEYS', 'ARGV', 'CLOCK_KEY', 'DATABASE', 'GRACE_MS', 'KEEP_TOKENS_MS'}
max_line_length = 120
max_cyclomatic_complexity = 12
files['crates/leasehold/src/stores/redis/lua/variant'] = {unused = false}
