# Rails' Redis cache store: master discovery through the Sentinel API.
# Debian: ruby-activesupport ruby-redis
require "active_support"
require "active_support/cache/redis_cache_store"

sentinels = [6379, 6380, 6381].map { |port| { host: "127.0.0.1", port: port } }
options = { url: "redis://mymaster", sentinels: sentinels, reconnect_attempts: 3, reconnect_delay: 0.2 }
busy = true
users = (1..10).map do |number|
  Thread.new do
    cache = ActiveSupport::Cache::RedisCacheStore.new(**options)
    while busy
      cache.write("user #{number}", "here")
      raise "signed out" unless cache.read("user #{number}") == "here"
    end
  end
end
$stdout.puts "Now kill the node."
$stdout.flush
gets
busy = false
users.each(&:join)
