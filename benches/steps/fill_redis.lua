for n = 1, tonumber(ARGV[2]) do
  local key = string.format('%s:{%d}:%02x%062x', ARGV[1], n % 64, n % 256, n)
  redis.call('SET', key, 'IDP1C', 'EX', 86400)
end
