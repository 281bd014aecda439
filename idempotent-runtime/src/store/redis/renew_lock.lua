-- Gives a lock a new lifetime. Returns nil if the lock has expired or has another owner.
-- KEYS: the key. ARGV: the value of the lock, and its lifetime in milliseconds.
return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('PEXPIRE', KEYS[1], ARGV[2])
