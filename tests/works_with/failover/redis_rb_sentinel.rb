# redis-rb: master discovery through the Sentinel API.
# Debian: ruby-redis
require "redis"

sentinels = [6379, 6380, 6381].map { |port| { host: "127.0.0.1", port: port } }
busy = true
users = (1..10).map do |number|
  Thread.new do
    cache = Redis.new(url: "redis://mymaster", sentinels: sentinels, timeout: 2, reconnect_delay: 0.2)
    while busy
      cache.set("user #{number}", "here")
      raise "signed out" unless cache.get("user #{number}") == "here"
    end
  end
end
$stdout.puts "Now kill the node."
$stdout.flush
gets
busy = false
users.each(&:join)
