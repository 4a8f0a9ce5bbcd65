# Sidekiq: bulk enqueue, a worker, the scheduler, statistics and clearing.
# Debian: ruby-sidekiq
require "sidekiq"
require "sidekiq/api"
require "sidekiq/cli"

BACKLOG = Integer(ARGV[0])
DONE = Queue.new
Sidekiq.redis = { url: "redis://127.0.0.1:6379/0" }
Sidekiq.logger.level = Logger::WARN

class Send
  include Sidekiq::Worker
  sidekiq_options queue: "mail"

  def perform(number)
    DONE << number
  end
end

def check(actual, expected)
  abort "expected #{expected}, got #{actual}" unless actual == expected
end

args = Array.new(BACKLOG) { |number| [number] }
Sidekiq::Client.push_bulk("class" => Send, "args" => args)
Sidekiq::Client.push_bulk("class" => Send, "args" => args, "at" => Time.now.to_f + 3600)
check Sidekiq::Stats.new.enqueued, BACKLOG
check Sidekiq::ScheduledSet.new.count { true }, BACKLOG

require "sidekiq/launcher"
Sidekiq.options.merge!(queues: ["mail"], concurrency: 5, poll_interval_average: 1)
launcher = Sidekiq::Launcher.new(Sidekiq.options)
launcher.run
100.times { DONE.pop }
launcher.stop

Sidekiq::Queue.new("mail").clear
Sidekiq::ScheduledSet.new.clear
check Sidekiq::Stats.new.enqueued, 0
check Sidekiq::ScheduledSet.new.size, 0
