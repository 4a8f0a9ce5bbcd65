# Sidekiq: workers stopped, other nodes killed.
# Debian: ruby-sidekiq
require "sidekiq"
require "sidekiq/cli" if ARGV[0] == "work"

Sidekiq.redis = { url: "redis://127.0.0.1:6379" }

class RecordJob
  include Sidekiq::Worker

  def perform(number)
    sleep 0.02
    File.write("done", "#{number}\n", mode: "a")
  end
end

if ARGV[0] == "work"
  Sidekiq.logger.level = Logger::WARN
  Sidekiq::CLI.instance.parse(%w[--require /dev/null --concurrency 2])
  Sidekiq::CLI.instance.run(boot_app: false)
else
  1000.times { |number| RecordJob.perform_async(number) }
end
