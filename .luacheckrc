-- `make lint` runs luacheck through tests/architecture/luacheck.py, which expands the @include directives.
stds.redis = { read_globals = { 'redis', 'KEYS', 'ARGV' } }
stds.wrk = { read_globals = { 'wrk' }, globals = { 'init', 'request', 'response' } }

files['dbgrains'] = { std = 'lua51+redis', not_globals = { 'io', 'os', 'print', 'require' } }
files['benchmarks'] = { std = 'luajit+wrk' }
